// What `p2pfs-cli doctor` finds.

import { api, isLoggedIn, useLoad } from "./api.js";

// Doctor asks every node, so it runs again only on request, or when the verdict, a problem or a state changes.
export function useDoctor(status, peers, isWanted = true) {
  const states = [...peers, ...(status.disks ?? [])].map((one) => one.state);
  const problems = status.digest.issues.map(({ what }) => what.replace(/\d[\d.,]*( \w+)?/g, ""));
  const load = async (signal) => (isWanted && isLoggedIn() ? api("doctor", { signal }) : null);
  return useLoad(load, [status.verdict, states, problems]);
}
