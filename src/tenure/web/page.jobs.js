"use strict";
// The list of jobs, one job, and one run.
const LOOKS = {
  failed: ["Failed", "bad", "cross"],
  retrying: ["Will retry", "bad", "cross"],
  unknown: ["Interrupted", "bad", "alert"],
  overdue: ["Overdue", "bad", "clock"],
  in_doubt: ["In doubt", "warn", "question"],
  twice: ["Maybe twice", "warn", "alert"],
  too_long: ["Too long", "warn", "clock"],
  running: ["Running", "busy", "play"],
  ok: ["OK", "good", "check"],
  done: ["Done", "good", "check"],
  sent: ["Sent", "calm", "check"],
  paused: ["Paused", "calm", "pause"],
  ready: ["Queued", "calm", "clock"],
  waiting: ["Waiting", "calm", "clock"],
  cancelled: ["Cancelled", "calm", "dash"],
  new: ["No runs yet", "calm", "dash"],
};
const KINDS = { job: "Job", schedule: "Schedule", celery: "Celery beat", apscheduler: "APScheduler" };
const FILTERS = { all: "All", trouble: "Need you", running: "Running", paused: "Paused" };
const SLOTS = 20;
const OLD_S = 5;
const TROUBLES_AT_FIRST = 4;
const listing = { filter: "all", allTroubles: false };

const looks = (state) => (Object.hasOwn(LOOKS, state) ? LOOKS[state] : [String(state), "calm", "dash"]);
const isOpen = (job, run) => job.kind === "job" && !["done", "cancelled"].includes(run.state);
const openStep = (run) => run.steps.find((step) => step.key);
const took = (run) => (given(run.began) && given(run.ended) ? run.ended - run.began : run.running_for);

// What the admin can do.

const RETRY_COST = "It goes on now, with all its tries. Steps that are done stay done. Code outside a step runs again.";
const CANCEL_COST = "The rest of its work is never done, and you cannot retry it. Steps that are done are not undone. Items that it has set aside go on.";

function steer(question, body, done) {
  return () => confirmThen(question, async () => { await ask("api/job", typeof body === "function" ? body() : body); return done; });
}

function jobActions(job) {
  const { name } = job;
  const begun = job.kind === "job" ? "Submitted runs wait, and a loop stops after its present item." : "A run that has begun goes on.";
  const pause = { title: `Pause ${name}?`, verb: "Pause it", cost: `No further run begins. Times that pass meanwhile are left out for good. ${begun}` };
  const resume = { title: `Resume ${name}?`, verb: "Resume it", cost: "It runs again from its next time on. The times of the pause are not made up for." };
  const now = { title: `Run ${name} now?`, verb: "Run it", cost: "This is one more run, with all its effects, even during a pause. It begins within five seconds, or after the present run. If no process has the job, it waits for one." };
  return app.admin && [
    given(job.written) && button("Run now", steer(now, { verb: "run_now", name }, `A run of ${name} is requested.`)),
    job.paused || job.below
      ? button("Resume", steer(resume, { verb: "resume", name }, `${name} is resumed.`))
      : button("Pause", steer(pause, { verb: "pause", name }, `${name} is paused.`)),
  ];
}

function resultGiven() {
  try {
    return JSON.parse(get("result").value.trim() || "null");
  } catch {
    throw new Error('Nothing was changed: the result is not JSON. A text needs quotes, such as "ch_123".');
  }
}

function answers(job, run) {
  const step = openStep(run);
  const body = { verb: "resolve", name: job.name, id: run.id, token: step.token };
  const yes = {
    title: `Did “${step.name}” happen?`,
    verb: "Yes, go on",
    cost: `Run ${run.id} goes on without calling again. If you are wrong, this step is lost. Ask the service for the key ${step.key}. You cannot take the answer back.`,
    more: h("label.field", "What the step returns, as JSON", h("input", { id: "result", placeholder: "null", autocomplete: "off", onkeydown: (event) => event.key !== "Enter" })),
  };
  const no = {
    title: `Call “${step.name}” again?`,
    verb: "Call again",
    danger: true,
    cost: `End the process ${step.node_id} first: if it is only frozen, it may still call. If you are wrong, this step happens twice. You cannot take the answer back.`,
    more: checkbox("new-key", "Use a new idempotency key, because the service remembers an error under this one."),
  };
  return [
    button("It happened", steer(yes, () => ({ ...body, done: true, result: resultGiven() }), `Run ${run.id} goes on.`)),
    button("It did not", steer(no, () => ({ ...body, done: false, new_key: get("new-key").checked }), `Run ${run.id} calls again.`)),
  ];
}

function runActions(job, run, all) {
  if (!app.admin || !isOpen(job, run)) return [];
  const body = { name: job.name, id: run.id };
  const stranded = run.state === "ready" && run.version > job.version;
  const version = stranded ? ` Version ${job.version} takes it over from version ${run.version}.` : "";
  const retry = { title: `Retry run ${run.id}?`, verb: "Retry it", cost: `${RETRY_COST}${version}` };
  const cancel = { title: `Cancel run ${run.id}?`, verb: "Cancel it for good", danger: true, cost: CANCEL_COST };
  return [
    run.state === "in_doubt" && openStep(run) && answers(job, run),
    (stranded || ["failed", "retrying"].includes(run.state))
      && button("Retry", steer(retry, { ...body, verb: "retry", version: stranded ? job.version : null }, `Run ${run.id} is tried again.`)),
    all && button("Cancel run", steer(cancel, { ...body, verb: "cancel" }, `Run ${run.id} is cancelled.`)),
  ];
}

// For the failed runs that the admin has seen.
function failedActions(job) {
  const ids = job.open.filter((run) => run.state === "failed").map((run) => run.id);
  const forAll = (verb, done, question) => () => confirmThen(question, async () => {
    for (const id of ids) await ask("api/job", { verb, name: job.name, id });
    return `${ids.length} runs are ${done}.`;
  });
  return app.admin && ids.length > 1 && [
    button(`Retry ${ids.length} failed`, forAll("retry", "tried again", { title: `Retry ${ids.length} failed runs?`, verb: "Retry them", cost: `For each: ${RETRY_COST}` })),
    button(`Cancel ${ids.length} failed`, forAll("cancel", "cancelled", { title: `Cancel ${ids.length} failed runs?`, verb: "Cancel them for good", danger: true, cost: `For each: ${CANCEL_COST}` })),
  ];
}

// Small pictures. The newest run stands on the right.

const runTitle = (run) => `${looks(run.state)[0]} · ${date(run.began)}${given(run.took) ? ` · ${duration(run.took)}` : ""}`;

function strip(job) {
  const bad = job.recent.filter((run) => looks(run.state)[1] === "bad").length;
  const marks = job.recent.map((run) => {
    const tone = looks(run.state)[1];
    return h(`a.${tone}`, { href: link("jobs", job.name, run.id), title: runTitle(run), tabindex: -1 }, { bad: "×", warn: "?" }[tone]);
  });
  const free = Array.from({ length: SLOTS - marks.length }, () => h("i"));
  return h("div.strip", { role: "img", "aria-label": `${plural(job.recent.length, "recent run")}, ${bad} failed` }, free, marks.reverse());
}

function sparkline(job) {
  const times = job.recent.filter((run) => run.state === "done" && given(run.took)).map((run) => run.took).reverse();
  const most = Math.max(...times, 0.001);
  const points = times.map((time, place) => `${(2 + (60 * place) / (times.length - 1)).toFixed(1)} ${(20 - (17 * time) / most).toFixed(1)}`);
  const plot = times.length > 1 && [h("path.area", { d: `M2 22L${points.join("L")}V22z` }), h("path", { d: `M${points.join("L")}` })];
  return h("div.spark", { title: given(job.usual) && `Usually ${duration(job.usual)}, at most ${duration(most)}` },
    h("svg", { viewBox: "0 0 64 22", "aria-hidden": "true" }, plot), h("span", duration(job.usual)));
}

function durations(job) {
  const most = Math.max(...job.history.map((run) => took(run) || 0), 0.001);
  const bars = job.history.map((run, place) => {
    const height = Math.max(4, (100 * (took(run) || 0)) / most);
    const tone = looks(run.state)[1];
    const bar = h(`rect.${tone}`, { x: `${(SLOTS - 1 - place) * 5 + 0.9}%`, width: "3.2%", y: `${100 - height}%`, height: `${height}%`, rx: 3 });
    bar.onclick = () => { location.hash = link("jobs", job.name, run.id); };
    bar.append(h("title", runTitle({ ...run, took: took(run) })));
    return bar;
  });
  return h("div.chart", h("div.axis", h("span", duration(most)), h("span", "0")),
    h("svg", { role: "img", "aria-label": `Durations of the recent runs, up to ${duration(most)}` }, bars));
}

// Nobody knows how many items a loop will have, so the bar compares with earlier runs.
function progress(job, run) {
  const counted = given(run.items) || (given(run.item) && !run.parent);
  const share = counted ? job.usual_items && (run.items || 0) / job.usual_items : job.usual >= 2 && run.running_for / job.usual;
  const step = openStep(run);
  const items = job.usual_items > run.items ? `${number(run.items)} of about ${plural(job.usual_items, "item")}` : plural(run.items || 0, "item");
  const text = counted ? items : step ? `step “${step.name}”` : `for ${duration(run.running_for)}`;
  return h("div.progress", h("span", text), h("progress", { value: share > 0 && share < 1 && share, "aria-label": "Progress, by earlier runs" }));
}

// What needs a person.

function troubleText(job, { kind, count, run, since, text }) {
  if (kind === "overdue") return run ? [count > 1 ? `${plural(count, "run")} wait. ` : `Run ${run.id} waits. `, text] : ["A run was due ", relative(since), `. ${text}`];
  if (!run) return [text, count > 1 && ` So may ${plural(count - 1, "more call")}.`];
  if (kind === "too_long") return `It has run for ${duration(run.running_for)} on ${run.node_id}.${given(job.usual) ? ` It usually takes ${duration(job.usual)}.` : ""}`;
  if (kind === "in_doubt") {
    const step = openStep(run) || {};
    return [`Did step “${step.name}” of run ${run.id} happen? ${step.node_id} called `, relative(since), ".", count > 1 && ` ${plural(count - 1, "more run")} in doubt.`];
  }
  if (job.kind !== "job") {
    const end = run.state === "unknown" ? `. Its process ${run.node_id} died or lost the lease.` : ".";
    return [count > 1 ? `The last ${count} runs failed, most recently ` : "The last run failed ", relative(run.ended ?? run.began), end];
  }
  const next = run.state === "failed" ? "It has given up." : run.state === "running" || run.wake < app.now ? "It tries again." : ["It tries again ", relative(run.wake), "."];
  return [`Run ${run.id} failed${run.tries > 1 ? ` in try ${run.tries}` : ""}. `, next, count > 1 && ` ${plural(count - 1, "more run")} failed.`];
}

function troubleLine(job, trouble, named) {
  const { kind, run } = trouble;
  return h(`li.${looks(kind)[1]}`, { "data-key": `${job.name} ${kind}` },
    badge(looks(kind)),
    h("div", h("p", named && h("a.name", { href: link("jobs", job.name) }, job.name), h("span", troubleText(job, trouble))),
      kind === "failed" && run?.error && h("code.error", { title: run.error }, run.error)),
    h("div.actions", run && [runActions(job, run, false), h("a.button", { href: link("jobs", job.name, run.id) }, "Open run")]));
}

// The first screen.

function jobsVerdict({ counts, statuses, age, at }) {
  const words = { failed: "failed", overdue: "overdue", in_doubt: "in doubt", twice: "maybe twice", too_long: "too long", running: "running", ok: "OK", paused: "paused", new: "without a run yet" };
  const sums = Object.entries(words).filter(([status]) => statuses[status]).map(([status, word]) => `${number(statuses[status])} ${word}`);
  const parts = [sums.join(" · "), age > OLD_S && [" · read ", relative(at)]];
  if (!counts.trouble) {
    const all = counts.all === 1 ? "Your job" : `All ${number(counts.all)} jobs`;
    return verdict("good", "check", statuses.ok === counts.all ? `${all} ran` : "No job needs you", parts);
  }
  const title = `${number(counts.trouble)} of ${plural(counts.all, "job")} ${counts.trouble === 1 ? "needs" : "need"} you`;
  return verdict(statuses.failed || statuses.overdue ? "bad" : "warn", "alert", title, parts);
}

function nextRun(job) {
  const queued = (job.counts.ready || 0) + (job.counts.waiting || 0);
  // The history lags by some seconds, so a time that has passed need not be late.
  const due = given(job.next_run) && job.next_run < app.now && looks(job.status)[1] !== "bad";
  const first = job.requested ? "requested" : job.paused ? "paused" : due ? "due" : relative(job.next_run);
  return [h("span", first), queued > 0 && h("small", `${number(queued)} queued`), job.below > 0 && h("small", `paused below v${job.below}`)];
}

function jobRow(job) {
  const [run] = job.running;
  const [last] = job.recent;
  const others = job.counts.running > 1 ? ` and ${job.counts.running - 1} more` : "";
  return h("tr", { "data-key": job.name },
    h("td", h("a.name", { href: link("jobs", job.name), title: job.name }, job.name),
      h("small", { title: job.written }, job.times, job.kind in KINDS && !["job", "schedule"].includes(job.kind) && ` · ${KINDS[job.kind]}`)),
    h("td", badge(looks(job.status === "ok" && last.state === "sent" ? "sent" : job.status))),
    h("td", strip(job)),
    h("td", sparkline(job)),
    h("td", { "data-label": run ? "Now" : "Last run" }, run ? progress(job, run) : h("span", relative(last?.began)), last && h("small", ((run || last).node_id || "") + others)),
    h("td", { "data-label": "Next run" }, nextRun(job)));
}

async function jobsTab() {
  const answer = await ask(`api/jobs?show=${listing.filter}&search=${encodeURIComponent(get("job-search")?.value ?? "")}`);
  const { counts, troubles, jobs, found } = answer;
  app.now = answer.at + answer.age;
  app.troubles = counts.trouble;
  if (!counts.all) {
    return { main: [empty("No jobs yet", "A job or a schedule appears here when a process starts it. So do the entries of Celery beat and APScheduler.",
      h("code.sample", '@tenure.job(coordinator, "report", every=3600)\ndef report(run): ...\n\nreport.start()'))] };
  }
  const shown = listing.allTroubles ? troubles : troubles.slice(0, TROUBLES_AT_FIRST);
  const change = (changes) => () => { Object.assign(listing, changes); lookIn(0); };
  const filters = Object.entries(FILTERS).map(([filter, label]) => (
    h("button", { "aria-pressed": String(filter === listing.filter), onclick: change({ filter }) }, label, h("span", number(counts[filter])))));
  return { main: [
    jobsVerdict(answer),
    troubles.length > 0 && h("ul.card.troubles", { id: "troubles", "aria-label": "What needs you" }, shown.map((each) => troubleLine(each.job, each, true)),
      shown.length < troubles.length && h("li.more", button("Show more", change({ allTroubles: true }), "plain"))),
    h("div.bar", { id: "job-bar" }, h("div.filters", { role: "group", "aria-label": "Show" }, filters), searchField("job-search", "Search jobs")),
    h("div.card", { id: "job-list" }, found
      ? table("jobs", ["Job", "Status", "Recent runs", "Duration", "Last run", "Next run"], jobs.map(jobRow))
      : empty("No job matches", "Change the search or the filter.")),
    found > jobs.length && h("p.note", { id: "found" }, `The first ${jobs.length} of ${number(found)} are shown. Search to find the others.`),
  ] };
}

// One job.

function runRow(job, run) {
  return h("tr", { "data-key": run.id },
    h("td", h("a.name", { href: link("jobs", job.name, run.id), title: run.id }, run.id)),
    h("td", badge(looks(run.state))),
    h("td", relative(run.began ?? run.created)),
    h("td", duration(took(run))),
    h("td", run.node_id || "–"),
    h("td", run.state === "running" ? progress(job, run) : run.error ? h("code.error", { title: run.error }, run.error)
      : h("span.soft", [given(run.items) && plural(run.items, "item"), run.failures.length && "after failed tries"].filter(Boolean).join(", "))));
}

function runsTable(job, id, runs) {
  return h("div.card.runs", table(id, ["Run", "Status", "Began", "Took", "Process", "Details"], runs.map((run) => runRow(job, run))));
}

function runSheet(job, run) {
  const tries = run.failures.map((failure) => h("li", badge(LOOKS.failed), h("div", h("code.error", failure.error), h("small", `${date(failure.at)} · ${failure.node_id}`))));
  if (["done", "running"].includes(run.state) && job.kind === "job") {
    tries.push(h("li", badge(looks(run.state)), h("div", h("small", `${run.ended ? date(run.ended) : "now"} · ${run.node_id}`))));
  }
  const steps = run.steps.map((step) => h("li",
    badge(step.done ? LOOKS.done : !step.key ? ["Not done", "calm", "dash"] : run.state === "running" ? LOOKS.running : LOOKS.in_doubt),
    h("div", h("strong", step.name), step.key && [h("small", `Sent by ${step.node_id}, ${date(step.sent)}`), h("small", "Idempotency key ", h("code", step.key))])));
  const notes = { unknown: "Its process died, or lost the lease. Nobody knows how far the run got.", sent: "Beat has sent the task. Only Celery knows how the task went." };
  return [
    h("p.soft", job.name), h("h2", { id: "details-title" }, run.id),
    h("div.bar", badge(looks(run.state)), h("div.actions", runActions(job, run, true))),
    run.error && h(`code.error.whole.${looks(run.state)[1]}`, { id: "run-error" }, run.error),
    Object.hasOwn(notes, run.state) && h("p", notes[run.state]),
    run.state === "running" && progress(job, run),
    facts([
      ["Began", run.began && date(run.began)], ["Ended", run.ended && date(run.ended)], ["Took", given(took(run)) && duration(took(run))],
      ["Process", run.node_id], ["Tries in a row", run.tries || null], ["Next try", given(run.wake) && relative(run.wake)], ["Version", run.version],
      ["Item", run.item], ["Items passed", given(run.items) && number(run.items)],
      ["Set aside by", run.parent && h("a", { href: link("jobs", job.name, run.parent) }, run.parent)],
    ]),
    steps.length > 0 && [h("h3", "Steps"), h("ol.events", { id: "steps" }, steps)],
    tries.length > 0 && [h("h3", "Newest tries"), h("ol.events", { id: "tries" }, tries.reverse())],
  ];
}

async function jobTab(name, id) {
  const back = h("a.back", { href: "#/" }, "← All jobs");
  const job = await ask(`api/job?name=${encodeURIComponent(name)}&run=${encodeURIComponent(id ?? "")}`).catch((error) => {
    if (error.status !== 404) throw error;
  });
  if (!job) return { main: [back, empty("No such job", `Nothing is registered as “${name}”.`)] };
  app.now = job.at + job.age;
  const run = [...job.open, ...job.history].find((each) => each.id === id);
  const opened = Object.values(job.counts).reduce((sum, count) => sum + count, 0);
  const ended = job.history.filter((each) => !isOpen(job, each));
  const good = job.history.find((each) => ["done", "sent"].includes(each.state));
  const main = [
    back,
    h("div.bar.title", { id: "job-title" }, h("div", h("h1", job.name, badge(looks(job.status))), h("p.soft", { title: job.written }, job.times)), h("div.actions", jobActions(job))),
    job.troubles.length > 0 && h("ul.card.troubles", { id: "troubles" }, job.troubles.map((each) => troubleLine(job, each, false))),
    h("div.card.padded", { id: "job-facts" }, facts([
      ["Next run", nextRun(job)], ["Last good run", relative(good?.began)], ["Usual duration", duration(job.usual)],
      ["Kind", `${KINDS[job.kind] ?? job.kind}${job.version ? `, version ${job.version}` : ""}`],
    ]), job.history.some((each) => given(took(each))) && durations(job)),
    opened > 0 && h("section", { id: "open-runs" },
      h("div.bar", h("h2", "Open runs", h("span", opened > job.open.length ? `${job.open.length} of ${number(opened)}` : number(opened))), h("div.actions", failedActions(job))),
      runsTable(job, "open", job.open)),
    h("section", { id: "recent-runs" }, h("h2", "Recent runs"), ended.length ? runsTable(job, "recent", ended) : h("div.card", empty("No run has ended yet", "The newest 20 will be listed here."))),
  ];
  const gone = [h("h2", { id: "details-title" }, id), empty("This run is not listed", "The page knows the open runs, and the newest 20 others.")];
  return { main, sheet: id && (run ? runSheet(job, run) : gone), closed: link("jobs", name) };
}
