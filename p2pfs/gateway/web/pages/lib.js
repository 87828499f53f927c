// Preact and htm. A template builds elements and never parses a value as HTML, so names stay text.

import { useEffect, useReducer } from "./vendor/hooks.js";
import htm from "./vendor/htm.js";
import { h } from "./vendor/preact.js";

export { createContext, render } from "./vendor/preact.js";
export * from "./vendor/hooks.js";

export const html = htm.bind(h);

// State outside of components: `use()` returns the value, and renders the calling component again after `set()`.
export function createStore(value) {
  const listeners = new Set();
  return {
    get: () => value,
    set(next) {
      value = next;
      for (const listener of listeners) listener();
    },
    use() {
      const [, update] = useReducer((renders) => renders + 1, 0);
      const rendered = value;
      useEffect(() => {
        listeners.add(update);
        if (rendered !== value) update();
        return () => listeners.delete(update);
      }, []);
      return value;
    },
  };
}
