// Repair and scrub, in words.

import { duration, many, sentence, size } from "./text.js";

export const isStuck = (status) => !status.left_bytes && Boolean(status.stripes?.degraded || status.stripes?.at_risk);

export function repairText(status) {
  if (status.left_bytes) {
    const time = status.time_to_go_s == null ? "time unknown" : `${duration(status.time_to_go_s)} to go`;
    return `${size(status.left_bytes)} to copy, ${time}`;
  }
  if (status.shortage) return "Not possible until there is another node";
  if (isStuck(status)) return "Not possible until there is another disk or node";
  // Copies between the disks of one node are not in `left_bytes`.
  const work = status.digest.activity.filter((text) => text.startsWith("rebalancing"));
  if (work.length) return work.map(sentence).join(". ");
  return status.verdict === "healthy" ? "Nothing to do" : "Nothing is being copied";
}

export function scrubText(state) {
  if (!state) return "Not known";
  const bad = state.bad_blocks ? `; ${many(state.bad_blocks, "bad block")} found` : "";
  const progress = state.total ? `, ${Math.floor((100 * state.done) / state.total)} % done` : "";
  if (state.is_running) return `Running now${progress}${bad}`;
  if (state.oldest_s == null) return `First round under way, done within ${duration(state.period_s)}${bad}`;
  const left = state.period_s - state.oldest_s;
  const next = left > 0 ? `next round done in ${duration(left)}` : "behind schedule";
  return `All blocks verified in the last ${duration(Math.max(60, state.oldest_s))}, ${next}${bad}`;
}
