// The job list, the job page and the run details.
import { dismissAction, jobActions, jobCommand, runActions } from "./page.commands.js";
import {
  app,
  badge,
  button,
  callApi,
  contained,
  date,
  duration,
  empty,
  facts,
  filterButtons,
  get,
  given,
  h,
  headline,
  link,
  number,
  plural,
  relative,
  rowsOf,
  searchField,
  sentence,
  table,
  unlessMissing,
} from "./page.kit.js";
import { pollIn } from "./page.polling.js";
import { OLD_S, problemList } from "./page.problems.js";
import { bulkErrorsSection, bulkSection, traceback } from "./page.runs.js";
import { badgeFor, BADGES, isOpen, openStep, took } from "./page.states.js";

const KINDS = { job: "Job", schedule: "Schedule", celery: "Celery beat", apscheduler: "APScheduler" };
const FILTERS = { all: "All", problems: "Problems", running: "Running", paused: "Paused" };
const SKIPS = {
  paused: "The job was paused",
  missed: "Missed and not caught up",
  lost_writes: "The store may have lost the record of these runs",
};
const SLOTS = 20;
const listing = { filter: "all" };

// Inline charts. The newest run is on the right.

const runTitle = (run) =>
  `${badgeFor(run.state)[0]} · ${date(run.began)}${given(run.took) ? ` · ${duration(run.took)}` : ""}`;

function strip(job) {
  const bad = job.recent.filter((run) => badgeFor(run.state)[1] === "bad").length;
  const marks = job.recent.map((run) => {
    const tone = badgeFor(run.state)[1];
    return h(
      `a.${tone}`,
      { href: link("jobs", job.name, run.id), title: runTitle(run), tabindex: -1 },
      { bad: "×", warn: "?" }[tone],
    );
  });
  const free = Array.from({ length: SLOTS - marks.length }, () => h("i"));
  return h(
    "div.strip",
    { role: "img", "aria-label": `${plural(job.recent.length, "recent run")}, ${bad} failed` },
    free,
    marks.reverse(),
  );
}

function sparkline(job) {
  const times = job.recent.filter((run) => run.state === "done" && given(run.took)).map((run) => run.took).reverse();
  const most = Math.max(...times, 0.001);
  const points = times.map((time, place) =>
    `${(2 + (60 * place) / (times.length - 1)).toFixed(1)} ${(20 - (17 * time) / most).toFixed(1)}`
  );
  const plot = times.length > 1 &&
    [h("path.area", { d: `M2 22L${points.join("L")}V22z` }), h("path", { d: `M${points.join("L")}` })];
  return h(
    "div.spark",
    { title: given(job.usual) && `Usually ${duration(job.usual)}, at most ${duration(most)}` },
    h("svg", { viewBox: "0 0 64 22", "aria-hidden": "true" }, plot),
    h("span", duration(job.usual)),
  );
}

function durations(job) {
  const most = Math.max(...job.history.map((run) => took(run) || 0), 0.001);
  const bars = job.history.map((run, place) => {
    const height = Math.max(4, (100 * (took(run) || 0)) / most);
    const tone = badgeFor(run.state)[1];
    const bar = h(`rect.${tone}`, {
      x: `${(SLOTS - 1 - place) * 5 + 0.9}%`,
      width: "3.2%",
      y: `${100 - height}%`,
      height: `${height}%`,
      rx: 3,
    });
    bar.onclick = () => {
      location.hash = link("jobs", job.name, run.id);
    };
    bar.append(h("title", runTitle({ ...run, took: took(run) })));
    return bar;
  });
  return h(
    "div.chart",
    h("div.axis", h("span", duration(most)), h("span", "0")),
    h("svg", { role: "img", "aria-label": `Durations of the recent runs, up to ${duration(most)}` }, bars),
  );
}

// Progress is estimated from the duration of earlier runs.
function progress(job, run) {
  const step = openStep(run);
  const share = job.usual >= 2 && run.running_for / job.usual;
  return h(
    "div.progress",
    h("span", step ? `step “${step.name}”` : `for ${duration(run.running_for)}`),
    h("progress", { value: share > 0 && share < 1 && share, "aria-label": "Estimated progress" }),
  );
}

// The job list.

const jobProblem = (job, problem) => ({ ...problem, area: "job", subject: job.name, job });

export function jobsSummary({ statuses, age, at }) {
  const words = {
    unreadable: "unreadable",
    failed: "failed",
    no_worker: "without a worker",
    overdue: "overdue",
    in_doubt: "in doubt",
    duplicate: "with a possible duplicate",
    skipped: "with a skipped time",
    too_long: "taking too long",
    retrying: "failing repeatedly",
    held: "held",
    will_retry: "waiting to retry",
    running: "running",
    ok: "OK",
    paused: "paused",
    new: "not run yet",
  };
  const sums = Object.entries(words).filter(([status]) => statuses[status]).map(([status, word]) =>
    `${number(statuses[status])} ${word}`
  );
  return [sums.join(" · "), age > OLD_S && [" · updated ", relative(at)]];
}

function jobsHeadline(answer) {
  const { counts, statuses, problems } = answer;
  const parts = jobsSummary(answer);
  if (!problems.length && statuses.held) {
    return headline("warn", "pause", "Work is held until you answer the store’s incident", parts);
  }
  if (!problems.length) {
    const all = counts.all === 1 ? "Your job" : `All ${number(counts.all)} jobs`;
    return headline("good", "check", statuses.ok === counts.all ? `${all} ran` : "No job needs attention", parts);
  }
  const title = `${number(counts.problems)} of ${plural(counts.all, "job")} ${
    counts.problems === 1 ? "needs" : "need"
  } attention`;
  return headline(badgeFor(problems[0].kind)[1], "alert", title, parts);
}

function nextRun(job) {
  const queued = (job.counts.ready || 0) + (job.counts.waiting || 0);
  // A past time is shown as "due" until the server reports the job as overdue.
  const due = given(job.next_run) && job.next_run < app.now && badgeFor(job.status)[1] !== "bad";
  const first = job.status === "held" && !job.paused
    ? "on hold"
    : job.requested
    ? "requested"
    : job.paused
    ? "paused"
    : due
    ? "due"
    : relative(job.next_run ?? job.next_due);
  return [
    h("span", first),
    queued > 0 && h("small", `${number(queued)} queued`),
    job.counts.scheduled > 0 && h("small", `${number(job.counts.scheduled)} scheduled`),
    job.counts.retrying > 0 && h("small", `${number(job.counts.retrying)} to retry`),
    job.below > 0 && h("small", `paused below v${job.below}`),
  ];
}

function jobRow(job) {
  const run = job.running;
  const [last] = job.recent;
  const more = run ? job.counts.running - 1 : 0;
  const others = more > 0 ? ` and ${more} more` : "";
  return h(
    "tr",
    { "data-key": job.name },
    h(
      "td",
      h("a.name", { href: link("jobs", job.name), title: job.name }, job.name),
      h(
        "small",
        { title: job.written },
        job.times,
        job.kind in KINDS && !["job", "schedule"].includes(job.kind) && ` · ${KINDS[job.kind]}`,
      ),
    ),
    h("td", badge(badgeFor(job.status === "ok" && last.state === "sent" ? "sent" : job.status))),
    h("td", strip(job)),
    h("td", sparkline(job)),
    h(
      "td",
      { "data-label": run ? "Now" : "Last run" },
      run ? progress(job, run) : h("span", relative(last?.began)),
      last && h("small", ((run || last).node_id || "") + others),
    ),
    h("td", { "data-label": "Next run" }, nextRun(job)),
  );
}

export const jobsTable = (jobs) =>
  table("jobs", ["Job", "Status", "Recent runs", "Duration", "Last run", "Next run"], rowsOf("tr", jobs, jobRow));

export async function jobsTab() {
  const answer = await callApi(
    `api/jobs?show=${listing.filter}&search=${encodeURIComponent(get("job-search")?.value ?? "")}`,
  );
  const { counts, problems, jobs, found } = answer;
  if (!counts.all) {
    return {
      main: [
        empty(
          "No jobs yet",
          "A job or a schedule appears here once a process starts it. " +
            "Celery beat and APScheduler entries appear here too.",
          h("code.sample", '@tenure.job(coordinator, "report", every=3600)\ndef report(run): ...\n\nreport.start()'),
        ),
      ],
    };
  }
  const choose = (filter) => () => {
    listing.filter = filter;
    pollIn(0);
  };
  return {
    main: [
      jobsHeadline(answer),
      problemList(problems.map((each) => jobProblem(each.job, each)), true, answer.problems_found),
      h(
        "div.bar",
        { id: "job-bar" },
        filterButtons(FILTERS, listing.filter, counts, choose),
        h("div.actions", h("a.button", { href: link("runs") }, "Find a run"), searchField("job-search", "Search jobs")),
      ),
      h(
        "div.card",
        { id: "job-list" },
        found ? jobsTable(jobs) : empty("No job matches", "Change the search or the filter."),
      ),
      found > jobs.length &&
      h(
        "p.note",
        { id: "found" },
        `The first ${jobs.length} of ${number(found)} are shown. Search to find the others.`,
      ),
    ],
  };
}

// The job page.

function runRow(job, run) {
  return h(
    "tr",
    { "data-key": run.id },
    h("td", h("a.name", { href: link("jobs", job.name, run.id), title: run.id }, run.id)),
    h("td", badge(badgeFor(run.state))),
    h("td", run.state === "scheduled" ? "–" : relative(run.began ?? run.created)),
    h("td", duration(took(run))),
    h("td", run.node_id || "–"),
    h(
      "td",
      run.state === "running"
        ? progress(job, run)
        : run.error
        ? h("code.error", { title: run.error }, run.error)
        : run.state === "scheduled" &&
          h("span", "Due ", relative(run.wake_at), h("span.soft", ` · ${date(run.wake_at)}`)),
    ),
  );
}

function runsTable(job, id, runs) {
  const rows = rowsOf("tr", runs, (run) => runRow(job, run));
  return h("div.card.runs", table(id, ["Run", "Status", "Started", "Duration", "Worker", "Details"], rows));
}

const valueBox = (text) => (given(text) ? h("code.value", text) : h("small", "Only admins can see this value."));

// Counting children can take seconds, so the page does not wait for it, and shows the last answer meanwhile.
const childCounts = new Map();
const PARENTS_KEPT = 100;

function childrenOf(name, id) {
  const query = String(new URLSearchParams({ name, run: id }));
  const known = childCounts.get(query) ?? { children: [], error: null, reading: false };
  if (childCounts.size > PARENTS_KEPT) childCounts.clear();
  childCounts.set(query, known);
  if (!known.reading) {
    known.reading = true;
    callApi(`api/children?${query}`).then(
      ({ children }) => ({ children, error: null }),
      (error) => ({ children: [], error: error.message }),
    ).then((answer) => {
      const changed = JSON.stringify([answer.children, answer.error]) !== JSON.stringify([known.children, known.error]);
      Object.assign(known, answer, { reading: false });
      if (changed) pollIn(0);
    });
  }
  return known;
}

function childrenList(name, id) {
  const { children, error } = childrenOf(name, id);
  const rows = children.map(({ job, prefix, counts, complete, notes }) => {
    const total = Object.values(counts).reduce((sum, count) => sum + count, 0);
    const open = total - (counts.done ?? 0) - (counts.cancelled ?? 0);
    const outcome = !complete || !total ? "" : open ? `, ${number(open)} not finished` : ", all finished";
    return h(
      "li",
      { "data-key": job },
      h(
        "p",
        `${complete ? "" : "At least "}${plural(total, "run")} of `,
        h("a.name", { href: link("jobs", job) }, job),
        outcome,
      ),
      h(
        "div.actions",
        Object.entries(counts).map(([state, count]) => {
          const [label, ...looks] = badgeFor(state);
          const href = link("runs", job, state, prefix, name, id);
          return h("a", { href }, badge([`${number(count)} ${label.toLowerCase()}`, ...looks]));
        }),
      ),
      notes.map((note) => h("p.soft", note)),
    );
  });
  if (error && !app.overview.outage) return h("p.soft", `The runs that it has submitted cannot be counted. ${error}`);
  return rows.length > 0 && h("ul.children", rows);
}

// A job is OK once its own runs succeed, but a green badge would hide the failures of the runs that they submit.
function titleBadge({ name, status, latest }) {
  if (status !== "ok" || !latest) return badge(badgeFor(status));
  const { children } = childrenOf(name, latest);
  for (const state of ["failed", "in_doubt"]) {
    if (children.some(({ counts }) => counts[state] > 0)) {
      const [label, ...looks] = BADGES[state];
      return badge([`Submitted runs ${label.toLowerCase()}`, ...looks]);
    }
  }
  return badge(BADGES.ok);
}

function childrenSection({ name, latest }) {
  const list = latest && childrenList(name, latest);
  return list &&
    h(
      "section",
      { id: "children" },
      h("h2", "Submitted by the latest run", h("span", h("a", { href: link("jobs", name, latest) }, latest))),
      h("div.card.padded", list),
    );
}

function runSheet(job, run) {
  const children = run.has_children && childrenList(job.name, run.id);
  const attempts = rowsOf("li", run.failures, (failure) =>
    h(
      "li",
      badge(BADGES.failed),
      h("div", h("code.error", failure.error), h("small", `${date(failure.at)} · ${failure.node_id}`)),
    ));
  if (["done", "running"].includes(run.state) && job.kind === "job" && run.node_id) {
    attempts.push(
      h(
        "li",
        badge(badgeFor(run.state)),
        h("div", h("small", `${run.ended ? date(run.ended) : "now"} · ${run.node_id}`)),
      ),
    );
  }
  const steps = rowsOf("li", run.steps, (step) =>
    h(
      "li",
      badge(
        step.done
          ? BADGES.done
          : !step.key && !step.may_have_committed
          ? ["Not done", "calm", "dash"]
          : run.state === "running"
          ? BADGES.running
          : step.key && isOpen(run)
          ? BADGES.in_doubt
          : ["Unknown", "warn", "question"],
      ),
      h(
        "div",
        h("strong", step.name),
        "result" in step && valueBox(step.result),
        step.result_missing && h("small", "Its result could not be stored."),
        step.key && [
          h(
            "small",
            step.node_id
              ? `Called by ${step.node_id}, ${date(step.sent)}`
              : `May have been called since ${date(step.sent)}`,
          ),
          h("small", "Idempotency key ", h("code", step.key)),
        ],
      ),
    ));
  return [
    h("p.soft", job.name),
    h("h2", { id: "details-title" }, run.id),
    h("div.bar", badge(badgeFor(run.state)), h("div.actions", runActions(job, run, true))),
    run.error && h(`code.error.whole.${badgeFor(run.state)[1]}`, { id: "run-error" }, run.error),
    run.state === "cancelled" && openStep(run) &&
    h(
      "p",
      { id: "unknown-call" },
      "A call was in flight when this run was cancelled, and its outcome is unknown. " +
        "Look up the idempotency key below in the external service.",
    ),
    run.state === "sent" && h("p", "Celery beat sent the task. Only Celery knows whether it succeeded."),
    run.state === "running" && progress(job, run),
    facts([
      ["Started", run.began && date(run.began)],
      ["Ended", run.ended && given(run.created ?? run.began) && date(run.ended)],
      ["Duration", given(took(run)) && duration(took(run))],
      ["Worker", run.node_id],
      ["Attempts without progress", run.attempts || null],
      [
        run.state === "scheduled" ? "Due" : "Next attempt",
        given(run.wake_at) && [relative(run.wake_at), h("small", date(run.wake_at))],
      ],
      ["Version", run.version],
    ]),
    children && [h("h3", "Submitted runs"), h("div", { id: "run-children" }, children)],
    run.not_kept && h("p.soft", { id: "not-kept" }, run.not_kept),
    run.args.length > 0 &&
    [h("h3", "Arguments"), h("div", { id: "arguments" }, (app.admin ? run.args : [null]).map(valueBox))],
    run.result.length > 0 && [h("h3", "Result"), h("div", { id: "run-result" }, run.result.map(valueBox))],
    steps.length > 0 && [h("h3", "Steps"), h("ol.events", { id: "steps" }, steps)],
    attempts.length > 0 && [h("h3", "Recent attempts"), h("ol.events", { id: "attempts" }, attempts.reverse())],
    run.traceback &&
    [h("h3", "Traceback of the last failed attempt"), traceback(run.traceback, run.failures.at(-1)?.error)],
    run.traceback && openStep(run) && run.failures.length > 1 &&
    h("p.soft", "This error may come from a later attempt than the call whose outcome is unknown."),
  ];
}

function streakSection({ streak }) {
  const line = (label, { at, error, node_id }) =>
    h(
      "li",
      badge([label, "bad", "cross"]),
      h("div", h("code.error", error), h("small", date(at), node_id && ` · ${node_id}`)),
    );
  return streak &&
    h(
      "section",
      { id: "streak" },
      h("h2", streak.over ? "Earlier failures" : "Failures", h("span", `${plural(streak.count, "run")} in a row`)),
      h(
        "div.card.padded",
        h(
          "ol.events",
          streak.count > 1 ? [line("Last", streak.last), line("First", streak.first)] : line("Failed", streak.last),
        ),
        streak.last.traceback && traceback(streak.last.traceback),
      ),
    );
}

function duplicatesSection(job) {
  const rows = rowsOf("tr", job.duplicates, ({ id, step, key, call }) =>
    h(
      "tr",
      { "data-key": key },
      h("td", h("a.name", { href: link("jobs", job.name, id), title: id }, id)),
      h("td", step),
      h("td", h("code", key)),
      h("td", call.node_id),
      h("td", relative(call.sent)),
    ));
  return rows.length > 0 &&
    h(
      "section",
      { id: "duplicate-calls" },
      h("div.bar", h("h2", "Possible duplicates"), h("div.actions", dismissAction(job))),
      h("div.card.wrapped", table("duplicates", ["Run", "Step", "Idempotency key", "Worker", "Called"], rows)),
    );
}

function makeUpAction(name, { first, last }) {
  const iso = (at) => new Date(at * 1000).toISOString().replace(".000Z", "Z");
  const question = {
    title: `Make up a skipped time of ${name}?`,
    confirmLabel: "Start run",
    message: "The run gets the id and the idempotency keys that it would have had, and is only created once. " +
      "It waits while the job is paused.",
    more: h(
      "label.field",
      first === last ? "The scheduled time" : `A scheduled time, up to ${iso(last)}`,
      h("input", { id: "due", value: iso(first), autocomplete: "off", onkeydown: (event) => event.key !== "Enter" }),
    ),
  };
  const body = () => ({ command: "make_up", name, due: get("due").value });
  return button("Make up", jobCommand(question, body, `Requested the run of ${name}.`));
}

function skippedSection({ name, skipped }) {
  const rows = rowsOf("tr", skipped, ({ first, last, reason }) =>
    h(
      "tr",
      { "data-key": first },
      h("td", first === last ? date(first) : `${date(first)} to ${date(last)}`),
      h(
        "td",
        h(
          "div.bar",
          SKIPS[reason] ?? reason,
          app.admin && reason !== "lost_writes" && makeUpAction(name, { first, last }),
        ),
      ),
    ));
  return rows.length > 0 &&
    h(
      "section",
      { id: "skipped-times" },
      h("h2", "Skipped times"),
      h("div.card.wrapped", table("skipped", ["Scheduled for", "Reason"], rows)),
    );
}

function workersSection({ kind, workers, workers_found: found }) {
  const rows = workers?.map(({ node_id, version }) =>
    h("li", node_id, kind === "job" && h("span.soft", `version ${version}`))
  );
  return rows &&
    h(
      "section",
      { id: "workers" },
      h("h2", "Workers", h("span", found > rows.length ? `${rows.length} of ${number(found)}` : number(found))),
      h("ul.card.points", rows.length ? rows : h("li.soft", "No worker is running this job.")),
    );
}

export async function jobTab(name, id) {
  const back = h("a.back", { href: link("jobs") }, "← All jobs");
  const job = await callApi(`api/job?name=${encodeURIComponent(name)}&run=${encodeURIComponent(id ?? "")}`).catch(
    unlessMissing,
  );
  if (!job) return { main: [back, empty("No such job", `No job is registered as “${name}”.`)] };
  const run = job.run ?? job.history.find((each) => each.id === id);
  const opened = Object.values(job.counts).reduce((sum, count) => sum + count, 0);
  const ended = job.history.filter((each) => !isOpen(each));
  const good = job.history.find((each) => ["done", "sent"].includes(each.state));
  const main = [
    back,
    h(
      "div.bar.title",
      { id: "job-title" },
      h("div", h("h1", job.name, titleBadge(job)), h("p.soft", { title: job.written }, job.times)),
      h(
        "div.actions",
        ["job", "schedule"].includes(job.kind) && h("a.button", { href: link("runs", name) }, "Find a run"),
        h("a.button", { href: link("failures", name) }, "Failures"),
        jobActions(job),
      ),
    ),
    problemList(job.problems.map((each) => jobProblem(job, each)), false),
    childrenSection(job),
    h(
      "div.card.padded.large",
      { id: "job-facts" },
      facts([
        ["Next run", nextRun(job)],
        ["Last success", relative(good?.began)],
        ["Usual duration", duration(job.usual)],
        ["Kind", `${KINDS[job.kind] ?? job.kind}${job.version ? `, version ${job.version}` : ""}`],
      ]),
      job.history.some((each) => given(took(each))) && durations(job),
    ),
    bulkErrorsSection(job),
    bulkSection(job),
    duplicatesSection(job),
    streakSection(job),
    workersSection(job),
    opened > 0 &&
    h(
      "section",
      { id: "open-runs" },
      h(
        "div.bar",
        h(
          "h2",
          "Open runs",
          h("span", opened > job.open.length ? `${job.open.length} of ${number(opened)}` : number(opened)),
        ),
      ),
      runsTable(job, "open", job.open),
    ),
    h(
      "section",
      { id: "recent-runs" },
      h("h2", "Recent runs"),
      ended.length
        ? runsTable(job, "recent", ended)
        : h("div.card", empty("No finished runs yet", "The 20 most recent runs will be listed here.")),
    ),
    skippedSection(job),
  ];
  const gone = [
    h("h2", { id: "details-title" }, id),
    empty("No such run", sentence(job.missing ?? "its details are no longer kept")),
  ];
  const sheet = run ? [contained("p", id, () => runSheet(job, run))] : gone;
  return { main, sheet: id && sheet, closed: link("jobs", name) };
}
