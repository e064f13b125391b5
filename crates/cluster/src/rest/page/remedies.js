// Buttons for the remedies of alerts.

import { extension, request } from "./api.js";
import { button } from "./dom.js";
import { openUpgrade } from "./editor.js";

/** A button that applies `action` to the job's current details. */
const jobButton = (label, action) => (id) => button(label, async () => action(await request(extension("jobs/" + id))), { needs: "operate" });

const editButton = jobButton("Edit job", openUpgrade);
const tabButton = (tab, label) => (id) => button(label, () => (location.hash = `#/jobs/${id}/${tab}`));

/** By rule, the controls for its remedy. Only a job's page offers a rescale, because it knows whether that helps. */
const CONTROLS = {
  "job-failed": [jobButton("Edit and resume", openUpgrade)],
  "job-restarts": [tabButton("failures", "View failures"), editButton],
  "no-checkpoint": [tabButton("checkpoints", "View checkpoints")],
  "event-time": [editButton],
  "back-pressure": [tabButton("tasks", "View tasks")],
  "late-rows": [editButton],
  "malformed-rows": [editButton],
};

export const remedyControls = ({ rule, subject }) => (CONTROLS[rule] ?? []).map((control) => control(subject));
