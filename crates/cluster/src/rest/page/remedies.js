// Buttons for the remedies of alerts.

import { extension, request } from "./api.js";
import { button, link } from "./dom.js";
import { openUpgrade } from "./editor.js";
import { rescale, runAgain } from "./operations.js";

/** A button that applies `action` to the job's current details. */
const jobButton = (label, action) => (id) =>
  button(label, async () => action(await request(extension("jobs/" + id))), { class: "plain", needs: "operate" });

const rescaleButton = jobButton("Rescale", (job) => rescale(job, job.parallelism * 2));
const editButton = jobButton("Edit job", openUpgrade);
const tabLink = (tab, label) => (id) => link(`jobs/${id}/${tab}`, label);

/** By rule, the controls that do what the commands in its remedy do. */
const CONTROLS = {
  "job-failed": [jobButton("Edit and resume", openUpgrade), jobButton("Run again", runAgain)],
  "job-restarts": [tabLink("failures", "View failures"), editButton],
  "no-checkpoint": [tabLink("checkpoints", "View checkpoints")],
  "event-time": [editButton, rescaleButton],
  "back-pressure": [rescaleButton],
  "late-rows": [editButton],
  "malformed-rows": [editButton],
};

export const remedyControls = ({ rule, subject }) => (CONTROLS[rule] ?? []).map((control) => control(subject));
