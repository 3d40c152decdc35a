"use strict";
// Shows what the JSON interface says, once a second while somebody looks. Texts are set as text, never as HTML: they come from others.
const get = (id) => document.getElementById(id);
const rows = new Map();
let role = "viewer";
let shown = "";

function element(tag, text, className) {
  const made = document.createElement(tag);
  if (text !== undefined) made.textContent = text;
  if (className) made.className = className;
  return made;
}

function duration(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  const s = Math.max(0, seconds);
  if (s < 10) return `${s.toFixed(1)} s`;
  if (s < 60) return `${Math.round(s)} s`;
  if (s < 3600) return `${Math.floor(s / 60)} m ${Math.round(s % 60)} s`;
  if (s < 86400) return `${Math.floor(s / 3600)} h ${Math.floor((s % 3600) / 60)} m`;
  return `${Math.floor(s / 86400)} d ${Math.floor((s % 86400) / 3600)} h`;
}

async function ask(path, body) {
  const options = body && { method: "POST", headers: { "X-Tenure": "1", "Content-Type": "application/json" }, body: JSON.stringify(body) };
  // An address that holds the password, as in http://viewer:…@host/, must not be part of a request.
  const response = await fetch(location.origin + location.pathname + path, options);
  const answer = await response.json().catch(() => ({}));
  if (!response.ok) {
    const unknown = answer.applied === "unknown" ? " Nobody knows whether it happened: look again in a moment." : "";
    throw new Error((answer.error || `The server answered ${response.status}.`) + unknown);
  }
  return answer;
}

function tell(text) {
  get("news").textContent = text;
  clearTimeout(tell.timer);
  tell.timer = setTimeout(() => { get("news").textContent = ""; }, 8000);
}

function showHealth(good, text) {
  const health = get("health");
  health.className = good ? "good" : "bad";
  if (health.textContent !== text) health.textContent = text;
}

function showOverview(overview) {
  const status = overview.status;
  role = overview.role;
  if (!status) {
    showHealth(true, `${overview.leases} leases of ${overview.holders} holders · on ${overview.store}`);
    get("members-title").textContent = "Promises";
    get("members").replaceChildren(...overview.promises.map((sentence) => element("li", sentence)));
    return;
  }
  showHealth(status.has_quorum, status.has_quorum
    ? `${overview.leases} leases of ${overview.holders} holders · raft leader ${status.leader}`
    : "No majority of members answers. Nothing can be granted.");
  const focused = document.activeElement.id;
  get("members").replaceChildren(...status.members.map((member) => {
    const leads = member.node_id === status.leader;
    const item = element("li", undefined, leads ? "leader" : member.connected === false ? "gone" : "");
    item.append(element("strong", member.node_id));
    const state = member.connected === false ? "not reached" : leads ? "leader" : member.role || "member";
    const lag = member.lag ? ` · ${member.lag} entries behind` : "";
    item.append(element("small", `${state} · term ${status.term}${lag}`));
    if (role === "admin" && !leads && member.connected !== false && status.has_quorum) {
      const button = action("Make it the leader", () => transfer(member.node_id));
      button.id = `transfer-${member.node_id}`;
      item.append(button);
    }
    return item;
  }));
  if (focused.startsWith("transfer-")) get(focused)?.focus({ preventScroll: true });
}

function showLeases(answer) {
  const kept = new Set();
  const body = get("leases");
  answer.leases.forEach((lease, position) => {
    const key = `${lease.name}\n${lease.slot}`;
    kept.add(key);
    let row = rows.get(key);
    if (!row) {
      row = element("tr");
      for (let cell = 0; cell < 6; cell += 1) row.append(element("td", undefined, cell > 3 ? "wide" : ""));
      const open = element("button");
      open.onclick = () => showName(lease.name);
      row.cells[0].append(open);
      rows.set(key, row);
    }
    const slot = lease.max_leaders > 1 ? ` (slot ${lease.slot + 1} of ${lease.max_leaders})` : "";
    const expires = lease.revoked ? `revoked, free in ${duration(lease.expires_in)}` : duration(lease.expires_in);
    const texts = [lease.name + slot, lease.node_id, duration(lease.age), expires, lease.worker_version || "–", String(lease.token)];
    row.className = lease.revoked ? "revoked" : "";
    texts.forEach((text, cell) => {
      const target = cell ? row.cells[cell] : row.cells[0].firstChild;
      if (target.textContent !== text) { target.textContent = text; target.title = text; }
    });
    if (body.rows[position] !== row) body.insertBefore(row, body.rows[position] || null);
  });
  for (const [key, row] of rows) if (!kept.has(key)) { row.remove(); rows.delete(key); }
  const more = answer.found > answer.leases.length ? `, the first ${answer.leases.length} are shown` : "";
  const hint = answer.found ? "" : " · type a whole name and press Enter for its history";
  get("found").textContent = `${answer.found} of ${answer.total}${more}${hint}`;
}

const when = (text) => (text ? new Date(text).toLocaleString() : "unknown");

function showTimeline(history) {
  const known = history.filter((period) => period.since);
  const begin = Math.min(...known.map((period) => Date.parse(period.since)));
  const now = Date.now();
  get("timeline").replaceChildren(...known.map((period) => {
    const bar = element("span", undefined, period.end);
    const from = Date.parse(period.since);
    const until = period.over && period.until ? Date.parse(period.until) : now;
    bar.style.left = `${(100 * (from - begin)) / (now - begin || 1)}%`;
    bar.style.width = `${(100 * (until - from)) / (now - begin || 1)}%`;
    bar.title = `${period.node_id}: ${when(period.since)}`;
    return bar;
  }));
}

function describe(period) {
  const line = element("li");
  line.append(element("strong", period.node_id));
  const why = { "": "holds it now", released: "gave it back", expired: "did not renew it", revoked: "lost it to an operator" }[period.end];
  const reason = period.reason ? ` (${period.reason.replace("_", " ")})` : "";
  const version = period.worker_version ? ` · version ${period.worker_version}` : "";
  const end = period.reason === "process_ended" ? "died: its process has ended" : why + reason;
  line.append(` ${end} `, element("small", `${when(period.since)}, for ${duration(period.held_for)} · token ${period.token}${version}`));
  return line;
}

async function showName(name) {
  shown = name;
  try {
    const answer = await ask(`api/name?name=${encodeURIComponent(name)}`);
    if (shown !== name) return;
    const { leaders, max_leaders: slots, waiters, waiting } = answer.state;
    get("details-title").textContent = name;
    get("details-now").replaceChildren(...leaders.map((leader) => {
      const line = element("p", `${leader.node_id} holds ${slots > 1 ? `slot ${leader.slot + 1}` : "it"}, since ${when(leader.acquired_at)}. `);
      if (role === "admin") {
        line.append(action("Revoke", () => revoke(name, leader)), " ", action(`Revoke all of ${leader.node_id}`, () => drain(leader.node_id)));
      }
      return line;
    }));
    if (!leaders.length) get("details-now").append(element("p", "Nobody holds it."));
    if (waiters) get("details-now").append(element("p", `${waiters} wait for it: ${waiting.join(", ")}.`));
    showTimeline(answer.history);
    get("history").replaceChildren(...answer.history.map(describe));
    get("candidates").replaceChildren(...(answer.candidates.length ? [element("h3", "Candidates")] : []), ...answer.candidates.map((each) => {
      const line = element("p", each.node_id);
      const scores = Object.entries(each.scores).map(([title, score]) => `${title.replace("_", " ")} ${score === null ? "-" : +score.toFixed(2)}`);
      line.append(element("small", ` ${scores.join(", ")} · rank ${each.rank}, ${each.success_count} succeeded, ${each.failure_count} failed`));
      return line;
    }));
    if (!get("details").open) get("details").showModal();
  } catch (error) {
    tell(error.message);
  }
}

function action(text, work) {
  const button = element("button", text);
  button.onclick = work;
  return button;
}

function confirmed(text, verb, canForce) {
  get("confirm-text").textContent = text;
  get("confirm-yes").textContent = verb;
  get("force").checked = false;
  get("force-label").hidden = !canForce;
  const dialog = get("confirm");
  dialog.returnValue = "no";
  dialog.showModal();
  return new Promise((resolve) => { dialog.onclose = () => resolve(dialog.returnValue === "yes"); });
}

async function act(path, body, done) {
  try {
    tell(done(await ask(path, body)));
  } catch (error) {
    tell(error.message);
  }
  if (get("details").open) showName(shown);
}

async function revoke(name, leader) {
  const cost = `${leader.node_id} is told now to stop. “${name}” is free when it has stopped, at the latest in ${duration(leader.expires_in)}.`;
  if (!await confirmed(cost, "Revoke", true)) return;
  await act("api/revoke", { name, token: leader.token, force: get("force").checked }, (answer) => (
    answer.revoked ? `Revoked. “${name}” is free at the latest in ${duration(answer.free_in)}.` : `Nothing was revoked: that lease of ${leader.node_id} is over.`));
}

async function drain(node) {
  const cost = `${node} is told now to stop everything that it leads. Others take over when it has stopped.`;
  if (!await confirmed(cost, "Revoke all", false)) return;
  await act("api/drain", { node_id: node }, (answer) => (
    `Revoked ${answer.revoked} leases of ${node}. All are free at the latest in ${duration(answer.free_in)}.`));
}

async function transfer(to) {
  if (!await confirmed(`${to} becomes the raft leader. Requests wait for a moment; no lease is lost.`, "Make it the leader", false)) return;
  await act("api/transfer", { to }, (answer) => `The raft leader is ${answer.leader || "not known yet"}.`);
}

function steer(label, question, body) {
  return action(label, async () => {
    if (await confirmed(question, label, false)) await act("api/job", body, (answer) => { showJobs(answer); return `${label}: done.`; });
  });
}

function jobRow(job) {
  const { name, last } = job;
  const open = Object.entries(job.open).map(([state, count]) => `${count} ${state.replace("_", " ")}`).join(", ");
  const texts = [name, job.times, job.paused ? "paused" : job.next_run && when(job.next_run), last && `${when(last.due)}: ${last.outcome}`, open, job.error];
  const row = element("tr");
  row.append(...texts.map((text, cell) => element("td", text || "–", cell === 1 || cell === 5 ? "wide" : "")), element("td"));
  if (role !== "admin") return row;
  row.lastChild.append(job.paused
    ? steer("Resume", `“${name}” runs again from its next time on.`, { verb: "resume", name })
    : steer("Pause", `No further run of “${name}” begins. Times that pass meanwhile are left out.`, { verb: "pause", name }));
  if (job.times) row.lastChild.append(" ", steer("Run now", `“${name}” runs once more, within five seconds.`, { verb: "run_now", name }));
  return row;
}

function stuckLine({ job: name, id, state, version, error, doubt }) {
  const call = doubt && `step “${doubt.step}” with key ${doubt.key}, sent by ${doubt.node_id} at ${when(doubt.sent)}`;
  const why = doubt ? `is in doubt about ${call}` : state === "failed" ? `has failed: ${error}` : `waits for version ${version}`;
  const line = element("p", `${name}, run ${id}, ${why}. `);
  if (role !== "admin") return line;
  if (doubt) {
    const answer = { verb: "resolve", name, id, token: doubt.token };
    line.append(steer("It happened", `The run goes on, and the step returns None: ${call}.`, { ...answer, done: true }), " ");
    line.append(steer("It did not", `End ${doubt.node_id} first: if it is only frozen, it may still call. The step calls again.`, { ...answer, done: false }), " ");
  } else if (state === "failed") {
    line.append(steer("Retry", `Run ${id} goes on. Steps that are done stay done.`, { verb: "retry", name, id }), " ");
  }
  line.append(steer("End the run", `Run ${id} ends for good.`, { verb: "cancel", name, id }));
  return line;
}

function showJobs(answer) {
  // Unchanged buttons keep the focus.
  const text = role + JSON.stringify(answer);
  if (showJobs.text === text) return;
  showJobs.text = text;
  get("jobs-section").hidden = !answer.jobs.length;
  get("jobs").replaceChildren(...answer.jobs.map(jobRow));
  get("stuck").replaceChildren(...answer.stuck.map(stuckLine), ...answer.twice.map((call) => (
    element("p", `${call.job}, run ${call.id}: step “${call.step}” with key ${call.key} may have happened twice.`))));
}

async function look() {
  if (!document.hidden) {
    try {
      showOverview(await ask("api/overview"));
      showLeases(await ask(`api/leases?search=${encodeURIComponent(get("search").value)}`));
      showJobs(await ask("api/jobs"));
    } catch (error) {
      showHealth(false, error instanceof TypeError ? "This page does not reach its server." : error.message);
    }
  }
  clearTimeout(look.timer);
  look.timer = setTimeout(look, 700);
}

get("search").oninput = () => { clearTimeout(look.timer); look.timer = setTimeout(look, 150); };
get("search").onkeydown = (event) => { if (event.key === "Enter") showName(get("search").value.trim()); };
document.onvisibilitychange = () => { clearTimeout(look.timer); look(); };
look();
