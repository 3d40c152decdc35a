// The labels and badges of states, problems and stores, which several pages show.
import { given } from "./page.kit.js";

export const BADGES = {
  unreadable: ["Unreadable", "bad", "alert"],
  failed: ["Failed", "bad", "cross"],
  no_worker: ["No worker", "bad", "alert"],
  overdue: ["Overdue", "bad", "clock"],
  in_doubt: ["In doubt", "warn", "question"],
  duplicate: ["Duplicate?", "warn", "alert"],
  too_long: ["Too long", "warn", "clock"],
  retrying: ["Retrying", "warn", "cross"],
  skipped: ["Time skipped", "warn", "clock"],
  held: ["Held", "warn", "pause"],
  will_retry: ["Will retry", "warn", "clock"],
  running: ["Running", "busy", "play"],
  ok: ["OK", "good", "check"],
  done: ["Done", "good", "check"],
  sent: ["Sent", "calm", "check"],
  paused: ["Paused", "calm", "pause"],
  ready: ["Queued", "calm", "clock"],
  waiting: ["Waiting", "calm", "clock"],
  scheduled: ["Scheduled", "calm", "clock"],
  cancelled: ["Cancelled", "calm", "dash"],
  new: ["No runs yet", "calm", "dash"],
};
const PROBLEM_LABELS = {
  storage_nearly_full: "Nearly full",
  certificate_expiring: "Certificate",
  certificate_unusable: "Certificate",
  dead: "No process",
  leaderless: "No leader",
};
const STORES = {
  local: "This process",
  postgresql: "PostgreSQL",
  mysql: "MySQL",
  sqlite: "SQLite",
  mongodb: "MongoDB",
  dynamodb: "DynamoDB",
  zookeeper: "ZooKeeper",
  etcd: "etcd",
  raft: "Raft group",
};

export const badgeFor = (state) => (Object.hasOwn(BADGES, state) ? BADGES[state] : [String(state), "calm", "dash"]);
export const isOpen = (run) => !given(run.ended);
export const openStep = (run) => run.steps.find((step) => step.key);
export const took = (run) => (given(run.began) && given(run.ended) ? run.ended - run.began : run.running_for);
export const storeName = ({ store }) => STORES[store] ?? store[0].toUpperCase() + store.slice(1);

export function problemBadge(area, kind) {
  if (area === "job") return badgeFor(kind);
  return [PROBLEM_LABELS[kind] ?? kind[0].toUpperCase() + kind.slice(1).replaceAll("_", " "), "bad", "alert"];
}
