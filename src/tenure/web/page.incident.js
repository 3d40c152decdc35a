// The dialog in which an admin answers the store's incident, or declares one that tenure could not detect.
import { app, button, callApi, confirmThen, get, h, notify } from "./page.kit.js";

const ANSWERS = {
  nothing_lost: "Nothing was lost, as in a planned switchover or an upgrade.",
  restored: "A failover or restore may have lost writes.",
  copy: "This is a copy.",
};

export const incidentButton = (label, kind) =>
  app.admin && button(label, () => askAboutIncident().catch((error) => notify(error.message)), kind);

async function askAboutIncident() {
  const { id, summary, held = [], suggested, affected, effects, warning } = await callApi("api/incident");
  const option = (answer) =>
    h(
      "label.option",
      h("input", { type: "radio", name: "answer", id: `answer-${answer}`, value: answer }),
      h("span", h("strong", ANSWERS[answer]), " ", effects[answer]),
    );
  const more = h(
    "div",
    held.length > 0 && h("p.option", { id: "held" }, `Held so far: ${held.join("; ")}.`),
    summary && option("nothing_lost"),
    option("restored"),
    h("p.option", { id: "affected" }, `Affected jobs: ${affected.join("; ") || "none"}.`),
    h(
      "label.field",
      suggested ? "Writes may be missing since (as detected by tenure)" : "Writes may be missing since",
      h("input", {
        id: "restored-to",
        value: suggested ?? "",
        placeholder: "2026-01-01T02:00:00Z",
        autocomplete: "off",
        oninput: () => {
          get("answer-restored").checked = true;
        },
      }),
    ),
    option("copy"),
  );
  const message = `${summary ?? "No incident is open, so an answer declares one."} ${warning}`;
  confirmThen(
    { title: "What happened to the store?", message, confirmLabel: "Record the answer", danger: true, more },
    async () => {
      const answer = more.querySelector(":checked")?.value;
      if (!answer) return "Nothing was changed, because no answer was selected.";
      await callApi("api/incident", {
        id,
        answer,
        restored_to: answer === "restored" ? get("restored-to").value.trim() : "",
      });
      return "The answer was recorded.";
    },
  );
}
