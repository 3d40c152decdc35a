"use strict";
// The lease list, the lease history, and the status of the backend.
const seconds = (text) => (text ? Date.parse(text) / 1000 : null);
const STORES = { local: "This process", postgresql: "PostgreSQL", mysql: "MySQL", sqlite: "SQLite", mongodb: "MongoDB", dynamodb: "DynamoDB", zookeeper: "ZooKeeper", etcd: "etcd", raft: "Raft group" };
const storeName = ({ store }) => STORES[store] ?? store[0].toUpperCase() + store.slice(1);

function revoke(name, leader) {
  const message = `${leader.node_id} will be notified to stop. The lease becomes free once it has stopped, within ${duration(leader.expires_in)}.`;
  const more = checkbox("force", "Free the lease immediately. The old holder may then still be working when a new one starts.");
  confirmThen({ title: `Revoke ${name}?`, message, confirmLabel: "Revoke lease", danger: true, more }, async () => {
    const answer = await callApi("api/revoke", { name, token: leader.token, force: get("force").checked });
    return answer.revoked ? `Revoked. “${name}” will be free within ${duration(answer.free_in)}.` : `Nothing was revoked, because ${leader.node_id} no longer holds that lease.`;
  });
}

function drain(node) {
  const message = `${node} will be notified to stop all work under its leases. Other processes take over once it has stopped.`;
  confirmThen({ title: `Revoke all leases of ${node}?`, message, confirmLabel: "Revoke all", danger: true }, async () => {
    const answer = await callApi("api/drain", { node_id: node });
    return `Revoked ${plural(answer.revoked, "lease")} of ${node}. All will be free within ${duration(answer.free_in)}.`;
  });
}

function transfer(to) {
  confirmThen({ title: `Make ${to} the Raft leader?`, message: "Requests are delayed briefly during the transfer. Leases are not affected.", confirmLabel: "Transfer" }, async () => (
    `The Raft leader is ${(await callApi("api/transfer", { to })).leader || "not known yet"}.`));
}

function timeline(history) {
  const known = history.filter((period) => period.since);
  const begin = Math.min(...known.map((period) => seconds(period.since)));
  const until = (period) => (period.over && period.until ? seconds(period.until) : seconds(period.since) + (period.held_for || 0));
  const span = Math.max(...known.map(until)) - begin || 1;
  return h("svg.timeline", { "aria-hidden": "true" }, known.map((period) => {
    const place = { x: `${(99 * (seconds(period.since) - begin)) / span}%`, width: `${Math.max(0.6, (99 * (until(period) - seconds(period.since))) / span)}%` };
    return h(`rect.${periodBadge(period)[1]}`, { ...place, height: "100%", rx: 3 }, h("title", `${period.node_id}: ${date(seconds(period.since))}`));
  }));
}

function periodBadge({ end, reason }) {
  if (reason === "process_ended") return ["Died", "bad", "alert"];
  if (reason === "failed") return BADGES.failed;
  return { "": ["Held", "busy", "play"], released: ["Released", "good", "check"], expired: ["Expired", "warn", "clock"], revoked: ["Revoked", "warn", "cross"] }[end];
}

function periodLine(period) {
  const version = period.worker_version ? ` · version ${period.worker_version}` : "";
  const reason = period.reason ? ` · ${period.reason.replace("_", " ")}` : "";
  return h("li", badge(periodBadge(period)), h("div", h("strong", period.node_id),
    h("small", `${date(seconds(period.since))}, for ${duration(period.held_for)}${reason} · token ${period.token}${version}`)));
}

async function nameSheet(name) {
  const title = [h("p.soft", "Lease"), h("h2", { id: "details-title" }, name)];
  const answer = await callApi(`api/name?name=${encodeURIComponent(name)}`).catch((error) => error);
  if (answer instanceof Error) return [title, h("code.error.whole", answer.message)];
  const { leaders, max_leaders: slots, waiters, waiting } = answer.state;
  const holders = leaders.map((leader) => h("div.bar", { "data-key": leader.token },
    h("p", h("strong", leader.node_id), ` holds ${slots > 1 ? `slot ${leader.slot + 1}` : "the lease"} (acquired ${date(seconds(leader.acquired_at))}).`),
    app.admin && h("div.actions", button("Revoke", () => revoke(name, leader)), button(`Revoke all of ${leader.node_id}`, () => drain(leader.node_id)))));
  const candidates = answer.candidates.map((each) => {
    const scores = Object.entries(each.scores).map(([scorer, score]) => `${scorer.replace("_", " ")} ${score === null ? "–" : +score.toFixed(2)}`);
    return h("p", h("strong", each.node_id), h("small", `${scores.join(", ")} · rank ${each.rank}, ${each.success_count} succeeded, ${each.failure_count} failed`));
  });
  return [
    title,
    h("div", { id: "details-now" }, holders, !leaders.length && h("p", "This lease is not held."), waiters > 0 && h("p", `Waiting: ${waiting.join(", ")}${waiters > waiting.length ? " and others" : ""}.`)),
    answer.history.length > 0 && [h("h3", "History"), timeline(answer.history), h("ol.events", { id: "history" }, answer.history.map(periodLine))],
    candidates.length > 0 && h("div", { id: "candidates" }, h("h3", "Candidates"), candidates),
  ];
}

function leaseRow(lease) {
  const slot = lease.max_leaders > 1 ? ` (slot ${lease.slot + 1} of ${lease.max_leaders})` : "";
  return h("tr", { "data-key": `${lease.name} ${lease.slot}` },
    h("td", h("a.name", { href: link("leases", lease.name), title: lease.name }, lease.name + slot)),
    h("td", { title: lease.node_id }, lease.node_id),
    h("td", duration(lease.age)),
    h("td", lease.revoked ? badge([`Revoked, ${duration(lease.expires_in)}`, "warn", "cross"]) : duration(lease.expires_in)),
    h("td", lease.worker_version || "–"),
    h("td.soft", String(lease.token)));
}

async function leasesTab(name) {
  const { total, holders, found, leases } = await callApi(`api/leases?search=${encodeURIComponent(get("search")?.value ?? "")}`);
  const open = (typed) => { if (typed) location.hash = link("leases", typed); };
  const main = [
    h("div.bar.title", { id: "lease-bar" }, h("div", h("h1", "Leases"), h("p.soft", `${plural(total, "lease")}, ${plural(holders, "holder")}`)), searchField("search", "Search names and holders", open)),
    h("div.card", { id: "lease-list" }, found
      ? table("leases", ["Name", "Holder", "Held for", "Expires in", "Version", "Token"], leases.map(leaseRow))
      : empty(total ? "No lease matches" : "No leases are held", "Type a full lease name and press Enter to see its history.")),
    found > 0 && leases.length < total && h("p.note", { id: "found" }, `${number(found)} of ${number(total)}${found > leases.length ? `. The first ${leases.length} are shown.` : ""}`),
  ];
  return { main, sheet: name && await nameSheet(name), closed: link("leases") };
}

function memberCard(status, member) {
  const leads = member.node_id === status.leader;
  const gone = member.connected === false;
  return h("li.card.padded", { "data-key": member.node_id }, h("strong", member.node_id),
    badge(gone ? ["Unreachable", "bad", "cross"] : leads ? ["Leader", "busy", "play"] : [member.role === "follower" ? "Follower" : member.role || "Member", "good", "check"]),
    h("small", `Term ${status.term} · ${member.lag ? `${plural(member.lag, "entry", "entries")} behind` : gone ? "not responding" : "up to date"}`),
    app.admin && !leads && !gone && status.has_quorum && button("Make leader", () => transfer(member.node_id)));
}

function storeTab() {
  const { status, promises, can, ready } = app.overview;
  const parts = { fair_queue: "Waiting in a fair queue", acquire_all: "Acquiring several names at once", candidates: "Strategic election", watches: "Watches and history", fence_in_transaction: "Fencing in your own transaction" };
  const gone = status?.members.filter((member) => member.connected === false).length;
  const where = status ? `${plural(status.members.length, "member")}${gone ? `, ${gone} unreachable` : ""} · format level ${status.format_level}` : can.namespace && `Namespace ${can.namespace}`;
  const title = can.store === "local" ? "Only this process" : status ? (ready ? "The Raft group has a quorum" : "The Raft group has no quorum") : `${storeName(app.overview)} ${ready ? "is available" : "is unavailable"}`;
  const line = (tone, sign, text) => h(`li.${tone}`, icon(sign), h("span", text));
  return { main: [
    headline(!ready ? "bad" : gone || can.warnings.length ? "warn" : "good", ready && !gone ? "check" : "alert", title, where),
    status && h("ul.members", { id: "members" }, status.members.map((member) => memberCard(status, member))),
    can.warnings.length > 0 && h("section", { id: "warnings" }, h("h2", "Configuration warnings"), h("ul.card.points", can.warnings.map((text) => line("warn", "alert", text)))),
    h("div.halves", { id: "promises" },
      h("section", h("h2", "Guarantees"), h("ul.card.points", promises.map((text) => h("li", text)))),
      h("section", h("h2", "Supported features"), h("ul.card.points", Object.entries(parts).map(([part, text]) => (
        can[part] ? line("good", "check", text) : line("calm", "dash", `${text}: not available`)))))),
  ] };
}
