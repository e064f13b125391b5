// Buttons for the remedies of alerts.

import { extension, request } from "./api.js";
import { button } from "./dom.js";
import { openUpgrade } from "./editor.js";
import { rescale } from "./operations.js";

/** A button that applies `action` to the job's current details. */
const jobButton = (label, action) => (id) =>
  button(label, async () => action(await request(extension("jobs/" + id))), { needs: "operate" });

const rescaleButton = jobButton("Rescale", (job) => rescale(job, job.parallelism * 2));
const editButton = jobButton("Edit job", openUpgrade);
const tabButton = (tab, label) => (id) => button(label, () => (location.hash = `#/jobs/${id}/${tab}`));

/** By rule, the controls that do what the commands in its remedy do. */
const CONTROLS = {
  "job-failed": [jobButton("Edit and resume", openUpgrade)],
  "job-restarts": [tabButton("failures", "View failures"), editButton],
  "no-checkpoint": [tabButton("checkpoints", "View checkpoints")],
  "event-time": [editButton, rescaleButton],
  "back-pressure": [rescaleButton],
  "late-rows": [editButton],
  "malformed-rows": [editButton],
};

export const remedyControls = ({ rule, subject }) => (CONTROLS[rule] ?? []).map((control) => control(subject));
