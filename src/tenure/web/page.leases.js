// The lease list and the lease details.
import { candidatesTable } from "./page.elections.js";
import { periodBadge, timeline } from "./page.history.js";
import {
  app,
  badge,
  button,
  callApi,
  checkbox,
  confirmThen,
  date,
  duration,
  empty,
  get,
  h,
  link,
  number,
  plural,
  rowsOf,
  searchField,
  seconds,
  table,
} from "./page.kit.js";

function revoke(name, leader) {
  const message = `${leader.node_id} will be notified to stop. The lease becomes free once it has stopped, within ${
    duration(leader.expires_in)
  }.`;
  const more = checkbox(
    "force",
    "Free the lease immediately. The old holder may then still be working when a new one starts.",
  );
  confirmThen({ title: `Revoke ${name}?`, message, confirmLabel: "Revoke lease", danger: true, more }, async () => {
    const answer = await callApi("api/revoke", { name, token: leader.token, force: get("force").checked });
    return answer.revoked
      ? `Revoked. “${name}” will be free within ${duration(answer.free_in)}.`
      : `Nothing was revoked, because ${leader.node_id} no longer holds that lease.`;
  });
}

function drain(node) {
  const message =
    `${node} will be notified to stop all work under its leases. Other processes take over once it has stopped.`;
  confirmThen(
    { title: `Revoke all leases of ${node}?`, message, confirmLabel: "Revoke all", danger: true },
    async () => {
      const answer = await callApi("api/drain", { node_id: node });
      return `Revoked ${plural(answer.revoked, "lease")} of ${node}. All will be free within ${
        duration(answer.free_in)
      }.`;
    },
  );
}

function periodLine(period) {
  const version = period.worker_version ? ` · version ${period.worker_version}` : "";
  const reason = period.reason ? ` · ${period.reason.replace("_", " ")}` : "";
  return h(
    "li",
    badge(periodBadge(period)),
    h(
      "div",
      h("strong", period.node_id),
      h(
        "small",
        `${date(seconds(period.since))}, for ${duration(period.held_for)}${reason} · token ${period.token}${version}`,
      ),
    ),
  );
}

async function nameSheet(name) {
  const title = [h("p.soft", "Lease"), h("h2", { id: "details-title" }, name)];
  const answer = await callApi(`api/name?name=${encodeURIComponent(name)}`).catch((error) => error);
  if (answer instanceof Error) return [title, h("code.error.whole", answer.message)];
  const { leaders, max_leaders: slots, waiters, waiting } = answer.state;
  const holders = leaders.map((leader) =>
    h(
      "div.bar",
      { "data-key": leader.token },
      h(
        "p",
        h("strong", leader.node_id),
        ` holds ${slots > 1 ? `slot ${leader.slot + 1}` : "the lease"} (acquired ${
          date(seconds(leader.acquired_at))
        }).`,
      ),
      app.admin && h(
        "div.actions",
        button("Revoke", () => revoke(name, leader)),
        button(`Revoke all of ${leader.node_id}`, () => drain(leader.node_id)),
      ),
    )
  );
  return [
    title,
    h(
      "div",
      { id: "details-now" },
      holders,
      !leaders.length && h("p", "This lease is not held."),
      waiters > 0 && h("p", `Waiting: ${waiting.join(", ")}${waiters > waiting.length ? " and others" : ""}.`),
    ),
    answer.history.length > 0 &&
    [
      h("h3", "History"),
      timeline(answer.history, false, false),
      h("ol.events", { id: "history" }, rowsOf("li", answer.history, periodLine)),
    ],
    answer.candidates.length > 0 && [h("h3", "Candidates"), candidatesTable(answer)],
  ];
}

function leaseRow(lease) {
  const slot = lease.max_leaders > 1 ? ` (slot ${lease.slot + 1} of ${lease.max_leaders})` : "";
  return h(
    "tr",
    { "data-key": `${lease.name} ${lease.slot}` },
    h("td", h("a.name", { href: link("leases", lease.name), title: lease.name }, lease.name + slot)),
    h("td", { title: lease.node_id }, lease.node_id),
    h("td", duration(lease.age)),
    h(
      "td",
      lease.revoked ? badge([`Revoked, ${duration(lease.expires_in)}`, "warn", "cross"]) : duration(lease.expires_in),
    ),
    h("td", lease.worker_version || "–"),
    h("td.soft", String(lease.token)),
  );
}

export const leasesTable = (leases) =>
  table("leases", ["Name", "Holder", "Held for", "Expires in", "Version", "Token"], rowsOf("tr", leases, leaseRow));

export async function leasesTab(name) {
  const { total, holders, found, leases } = await callApi(
    `api/leases?search=${encodeURIComponent(get("search")?.value ?? "")}`,
  );
  const open = (typed) => {
    if (typed) location.hash = link("leases", typed);
  };
  const main = [
    h(
      "div.bar.title",
      { id: "lease-bar" },
      h("div", h("h1", "Leases"), h("p.soft", `${plural(total, "lease")}, ${plural(holders, "holder")}`)),
      searchField("search", "Search names and holders", open),
    ),
    h(
      "div.card",
      { id: "lease-list" },
      found ? leasesTable(leases) : empty(
        total ? "No lease matches" : "No leases are held",
        "Type a full lease name and press Enter to see its history.",
      ),
    ),
    found > 0 && leases.length < total &&
    h(
      "p.note",
      { id: "found" },
      `${number(found)} of ${number(total)}${found > leases.length ? `. The first ${leases.length} are shown.` : ""}`,
    ),
  ];
  return { main, sheet: name && await nameSheet(name), closed: link("leases") };
}
