// The admin commands for a job and for a single run.
import { app, button, callApi, checkbox, confirmThen, date, get, given, h, link, TypedJson } from "./page.kit.js";
import { isOpen, openStep } from "./page.states.js";

export const RETRY_MESSAGE = "The run is retried now, and its attempt count is reset. " +
  "Completed steps are not repeated, but code outside a step runs again.";
export const CANCEL_MESSAGE = "The run's remaining work is abandoned, and it cannot be retried afterwards. " +
  "Completed steps are not undone, and the runs that it has submitted are not cancelled.";

export function jobCommand(question, body, done) {
  return () =>
    confirmThen(question, async () => {
      await callApi("api/job", typeof body === "function" ? body() : body);
      return done;
    });
}

export function jobActions(job) {
  const { name } = job;
  const begun = job.kind === "job"
    ? "Submitted runs wait, and those that have already started continue. " +
      "If this job submits the runs of another, or the other way around, pause that one too."
    : "A run that has already started continues.";
  const pause = {
    title: `Pause ${name}?`,
    confirmLabel: "Pause job",
    message: `No new runs will start, and scheduled times during the pause are skipped. ${begun}`,
  };
  const resume = {
    title: `Resume ${name}?`,
    confirmLabel: "Resume job",
    message: "The job runs again from its next scheduled time. " +
      "Times that were skipped during the pause are listed, so that you can make them up.",
  };
  const now = {
    title: `Run ${name} now?`,
    confirmLabel: "Start run",
    danger: true,
    message: "This starts an extra run, even if the job is paused. It repeats all side effects. " +
      "To finish a failed run or make up a skipped time, use Retry or Make up instead. " +
      "It waits for any run in progress to finish, and for a worker to be available.",
  };
  return app.admin && [
    given(job.written) &&
    button("Run now", jobCommand(now, { command: "run_now", name }, `Requested a run of ${name}.`)),
    job.paused || job.below
      ? button("Resume", jobCommand(resume, { command: "resume", name }, `Resumed ${name}.`))
      : button("Pause", jobCommand(pause, { command: "pause", name }, `${name} is paused.`)),
  ];
}

export function resultGiven() {
  const text = get("result").value.trim();
  if (!text) throw new Error("Nothing was changed: enter a result, or null if the step returns nothing.");
  try {
    return new TypedJson(text);
  } catch {
    throw new Error('Nothing was changed: the result is not valid JSON. A string needs quotes, such as "ch_123".');
  }
}

export const resultField = () =>
  h(
    "label.field",
    `The step's return value as JSON, such as "ch_123", or null if it returns nothing`,
    h("input", { id: "result", autocomplete: "off", onkeydown: (event) => event.key !== "Enter" }),
  );
export const newKeyOption = () =>
  checkbox(
    "new-key",
    "Use a new idempotency key. Choose this if the external service has cached an error for the current key.",
  );

function supplyAction(job, run, step, named) {
  const question = {
    title: `Supply the result of “${step.name}”?`,
    confirmLabel: "Save and continue",
    message: "The step is done, but its result could not be stored. " +
      `Run ${run.id} continues with the value that you enter, without repeating the step.`,
    more: resultField(),
  };
  const body = () => ({ command: "supply", name: job.name, id: run.id, step: step.name, result: resultGiven() });
  return button(
    named ? `Supply result of “${step.name}”` : "Supply result",
    jobCommand(question, body, `Run ${run.id} continues.`),
  );
}

function resolveActions(job, run) {
  const step = openStep(run);
  const body = { command: "resolve", name: job.name, id: run.id, token: step.token };
  const yes = {
    title: `Did “${step.name}” take effect?`,
    confirmLabel: "Yes, continue",
    message: `Run ${run.id} continues without repeating the step, so if the call did not take effect, it never will. ` +
      `Look up the idempotency key ${step.key} in the external service first. This cannot be undone.`,
    more: resultField(),
  };
  const no = {
    title: `Repeat “${step.name}”?`,
    confirmLabel: "Repeat step",
    danger: true,
    message: `${
      step.node_id
        ? `Stop the worker ${step.node_id} first, because it may only be paused and could still make the call. `
        : ""
    }If the call did take effect, it will happen twice. This cannot be undone.`,
    more: newKeyOption(),
  };
  return [
    button(
      "Mark as done",
      jobCommand(yes, () => ({ ...body, done: true, result: resultGiven() }), `Run ${run.id} continues.`),
    ),
    button(
      "Mark as not done",
      jobCommand(
        no,
        () => ({ ...body, done: false, new_key: get("new-key").checked }),
        `Run ${run.id} will repeat the step.`,
      ),
    ),
  ];
}

export function runActions(job, run, all) {
  if (!app.admin || !isOpen(run)) return [];
  const body = { name: job.name, id: run.id };
  const stranded = run.state === "ready" && given(job.version) && run.version > job.version;
  const version = stranded ? ` The run moves from version ${run.version} to version ${job.version} of the job.` : "";
  const retry = { title: `Retry run ${run.id}?`, confirmLabel: "Retry run", message: `${RETRY_MESSAGE}${version}` };
  const retried = () => ({ ...body, command: "retry", version: stranded ? job.version : null });
  const cancel = {
    title: `Cancel run ${run.id}?`,
    confirmLabel: "Cancel permanently",
    danger: true,
    message: CANCEL_MESSAGE,
  };
  const start = {
    title: `Start run ${run.id} now?`,
    confirmLabel: "Start run",
    message: `The run starts now instead of at ${date(run.wake_at)}.`,
  };
  const missing = run.state === "failed" && !openStep(run) ? run.steps.filter((step) => step.result_missing) : [];
  return [
    missing.map((step) => supplyAction(job, run, step, missing.length > 1)),
    run.state === "scheduled" &&
    button("Start now", jobCommand(start, { ...body, command: "retry" }, `Run ${run.id} starts now.`)),
    (run.state === "in_doubt" || (all && run.state === "failed")) && openStep(run) && resolveActions(job, run),
    (stranded || ["failed", "retrying"].includes(run.state)) &&
    button("Retry", jobCommand(retry, retried, `Run ${run.id} will be retried.`)),
    all && button("Cancel run", jobCommand(cancel, { ...body, command: "cancel" }, `Run ${run.id} is cancelled.`)),
  ];
}

export function dismissAction({ name }) {
  const question = {
    title: `Dismiss the possible duplicates of ${name}?`,
    confirmLabel: "Dismiss all",
    message: "This clears the list permanently. Check each call in the external service first.",
  };
  return app.admin &&
    button("Dismiss", jobCommand(question, { command: "dismiss", name }, "Cleared the list of possible duplicates."));
}

function dismissSkippedAction({ name, has_failed_periods: failed }) {
  const which = failed ? "failed and skipped times" : "skipped times";
  const question = {
    title: `Dismiss the ${which} of ${name}?`,
    confirmLabel: "Dismiss all",
    message: "They are no longer reported as a problem. You can still make up skipped times on the job's page.",
  };
  return app.admin &&
    button("Dismiss times", jobCommand(question, { command: "dismiss_skipped", name }, `Dismissed the ${which}.`));
}

export function jobProblemActions({ job, kind, run, affected }, named) {
  return [
    (kind === "skipped" || (kind === "failed" && job.has_failed_periods)) && dismissSkippedAction(job),
    run && affected === 1 && runActions(job, run, false),
    named && run && affected > 1 && h("a.button", { href: link("jobs", job.name) }, "Show all"),
    run
      ? h("a.button", { href: link("jobs", job.name, run.id) }, "Open run")
      : kind === "failed" && h("a.button", { href: link("failures", job.name) }, "Tracebacks"),
  ];
}
