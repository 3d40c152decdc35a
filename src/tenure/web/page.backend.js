// The page of the Raft group or the store.
import { incidentButton } from "./page.incident.js";
import {
  app,
  badge,
  button,
  callApi,
  confirmThen,
  duration,
  facts,
  given,
  h,
  headline,
  icon,
  link,
  number,
  plural,
  relative,
  rowsOf,
  seconds,
  table,
} from "./page.kit.js";
import { problemList } from "./page.problems.js";
import { badgeFor, storeName } from "./page.states.js";

const FEATURES = { fair_queue: "Waiting in a fair queue", fence_in_transaction: "Fencing in your own transaction" };
const ROLES = {
  leader: ["Leader", "busy", "play"],
  follower: ["Follower", "good", "check"],
  candidate: ["Candidate", "warn", "clock"],
  joining: ["Joining", "busy", "clock"],
  leaving: ["Leaving", "calm", "clock"],
  spare: ["Spare", "calm", "check"],
};

const votes = (member) => !["spare", "joining", "leaving"].includes(member.role);
// A frozen voter keeps its connection, but the health check reports it.
const responds = (member) =>
  member.connected &&
  !app.health?.problems.some(({ kind, subject }) => kind === "voter_missing" && subject === member.node_id);
export const reachableVoters = () =>
  `${app.overview.members.filter((member) => votes(member) && responds(member)).length} of ${
    app.overview.members.filter(votes).length
  }`;
// Leaders are named after their hosts, so members are too, if the Raft leader knows the name.
export const hostOf = (address) => app.overview.members.find((member) => member.node_id === address)?.host;
const memberName = (address) => (hostOf(address) ? `${hostOf(address)} (${address})` : address);
const byHost = (one, other) => (one.host ?? "").localeCompare(other.host ?? "", "en", { numeric: true });
export const countdown = () => `Leases are granted again in ${duration(Math.ceil(app.overview.grants_in))}.`;

function transfer(to) {
  confirmThen({
    title: `Make ${memberName(to)} the Raft leader?`,
    message: "Requests are delayed briefly during the transfer. Leases are not affected.",
    confirmLabel: "Transfer",
  }, async () => (
    `The Raft leader is ${(await callApi("api/transfer", { to })).leader || "not known yet"}.`
  ));
}

export function backendTitle() {
  const { can, status, outage, grants_in: grantsIn } = app.overview;
  if (can.store === "local") return "Only this process";
  const name = can.raft_group ? "The Raft group" : storeName(app.overview);
  if (outage) return `${name} ${status ? "has no quorum" : "is unavailable"}`;
  return `${name} ${grantsIn > 0 ? "is in its grace period" : status ? "has a quorum" : "is available"}`;
}

function groupFacts() {
  const { status, members, spares_found: spares, outage } = app.overview;
  const voters = members.filter(votes);
  const zones = new Set(voters.map((member) => member.zone).filter(Boolean));
  return facts([
    ["Voters", [
      `${reachableVoters()} reachable`,
      status.voters > 0 && status.voters !== voters.length && h("small", `The target is ${status.voters}.`),
    ]],
    outage
      ? ["A quorum needs", plural(Math.floor(voters.length / 2) + 1, "voter")]
      : ["Tolerates", status.tolerates ? plural(status.tolerates, "more failure") : "No further failure"],
    ["Spares", status.voters > 0 && !outage && number(spares)],
    ["Zones with a voter", zones.size > 0 && number(zones.size)],
    [
      "Raft leader",
      outage ? "None" : hostOf(status.leader) ? [hostOf(status.leader), h("small", status.leader)] : status.leader,
    ],
  ]);
}

export function groupSummary() {
  return app.overview.status?.members.length > 1 &&
    h(
      "section",
      { id: "home-group" },
      h("div.bar", h("h2", "Raft group"), h("a", { href: link("store") }, "Show members")),
      h("div.card.padded.large", groupFacts()),
    );
}

function memberRow(member) {
  const { status, outage } = app.overview;
  const copy = outage || !responds(member) || member.role === "spare" || !given(member.lag)
    ? "–"
    : member.lag
    ? `${plural(member.lag, "entry", "entries")} behind`
    : "Up to date";
  const catchingUp = member.role === "follower" && member.voter === false;
  return h(
    "tr",
    { "data-key": member.node_id },
    h(
      "td",
      { title: memberName(member.node_id) },
      h("strong", member.host || member.node_id),
      Boolean(member.host) && h("small", member.node_id),
    ),
    h(
      "td",
      badge(
        !responds(member)
          ? ["Unreachable", "bad", "cross"]
          : catchingUp
          ? ["Catching up", "warn", "clock"]
          : ROLES[member.role] ?? badgeFor(member.role),
      ),
    ),
    h("td", { title: member.zone, "data-label": member.zone ? "Zone" : null }, member.zone),
    h("td", copy),
    h(
      "td",
      app.admin && !outage && responds(member) && member.role === "follower" && member.node_id !== status.leader &&
        button("Make leader", () => transfer(member.node_id)),
    ),
  );
}

function membersSection(id, title, members, note) {
  const zoned = app.overview.members.some((member) => member.zone);
  return h(
    "section",
    { id },
    h("h2", title, h("span", note)),
    h(
      "div.card.members",
      members.length
        ? table(
          `${id}-list`,
          ["Node", "Role", zoned ? "Zone" : "", "Log", ""],
          rowsOf("tr", [...members].sort(byHost), memberRow),
        )
        : h(
          "p.padded.soft",
          "There is no spare, so a voter that fails cannot be replaced until another replica starts.",
        ),
    ),
  );
}

function changeLine({ at, node_id: node, kind }) {
  return h(
    "li",
    h("span.soft.when", relative(seconds(at))),
    h("span", h("strong", memberName(node)), kind === "added" ? " became a voter" : " stopped being a voter"),
  );
}

function groupSections() {
  const { status, members, spares_found: sparesFound, outage } = app.overview;
  const spares = members.filter((member) => member.role === "spare");
  return [
    h("div.card.padded.large", { id: "group-facts" }, groupFacts()),
    membersSection(
      "members",
      "Voters",
      members.filter((member) => member.role !== "spare"),
      outage && `as ${status.node_id} sees them`,
    ),
    status.voters > 0 && !outage &&
    membersSection(
      "spares",
      "Spares",
      spares,
      sparesFound > spares.length && `${spares.length} of ${number(sparesFound)}`,
    ),
    h(
      "section",
      { id: "changes" },
      h("h2", "Recent changes"),
      h(
        "ul.card.points",
        status.changes.length
          ? rowsOf("li", status.changes, changeLine)
          : h("li.soft", `The voters have not changed since ${memberName(status.node_id)} started.`),
      ),
    ),
  ];
}

export async function storeTab() {
  const { status, promises, can, outage, grants_in: grantsIn } = app.overview;
  // This page must not wait for the health check, which also reads the jobs.
  const problems = app.health?.problems.filter((each) => each.area === "backend") ?? [];
  const where = status
    ? `${status.voters ? "Managed" : "Static"} group · term ${status.term} · format level ${status.format_level}`
    : can.namespace && `Namespace ${can.namespace}`;
  const [tone, sign] = outage || problems.length
    ? ["bad", "alert"]
    : grantsIn > 0
    ? ["busy", "clock"]
    : ["good", "check"];
  const line = (tone, sign, text) => h(`li.${tone}`, icon(sign), h("span", text));
  return {
    live: true,
    main: [
      headline(tone, sign, backendTitle(), where, !problems.length && incidentButton("Declare a restore")),
      problemList(problems, false),
      status && groupSections(),
      can.warnings.length > 0 &&
      h(
        "section",
        { id: "warnings" },
        h("h2", "Configuration warnings"),
        h("ul.card.points", can.warnings.map((text) => line("warn", "alert", text))),
      ),
      h(
        "div.halves",
        { id: "promises" },
        h("section", h("h2", "Guarantees"), h("ul.card.points", promises.map((text) => h("li", text)))),
        h(
          "section",
          h("h2", "Supported features"),
          h(
            "ul.card.points",
            Object.entries(FEATURES).map(([part, text]) => (
              can[part] ? line("good", "check", text) : line("calm", "dash", `${text}: not available`)
            )),
          ),
        ),
      ),
    ],
  };
}
