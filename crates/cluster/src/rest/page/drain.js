// Draining a TaskManager for maintenance, and its placement state.

import { request, extension, post } from "./api.js";
import { runOperation, confirm } from "./dialog.js";
import { button, el, state } from "./dom.js";

const COLOURS = { ACTIVE: "RUNNING", DRAINING: "RESTARTING", DRAINED: "CANCELED", BLOCKED: "FAILED" };

/** The placement state of each TaskManager, by id. */
export const placements = async () => {
  const { taskmanagers } = await request(extension("taskmanagers"));
  const isUnique = (name) => taskmanagers.filter((one) => one.resource_id === name).length === 1;
  // A drain by resource id outlasts a restart, but would also cover other TaskManagers of that name.
  return new Map(taskmanagers.map((one) => [one.id, { ...one, target: (isUnique(one.resource_id) && one.resource_id) || one.id }]));
};

export const placementState = (one) => one && state(one.state, COLOURS[one.state]);

/** Why a drain is not complete, which paths are broken, and which jobs avoid the TaskManager. */
export const placementNotes = (one) => [
  ...(one?.waits_for ?? []).map((reason) => el("p", { class: "warn" }, `Draining ${one.id}: ${reason}.`)),
  ...(one?.problems ?? []).map((problem) => el("p", { class: "warn" }, `${problem}.`)),
  ...(one?.blocked_jobs ?? []).map((job) => el("p", { class: "warn" }, `Job ${job} avoids ${one.id} after repeated failures there.`)),
];

const change = (one, action, body) => post(extension(`taskmanagers/${encodeURIComponent(one.target)}/${action}`), body);

const drain = async (one) => {
  const force = el("label", {}, el("input", { type: "checkbox", name: "force" }), " Suspend jobs that fit nowhere else, until there are slots.");
  const message = "Its jobs pause at a checkpoint and continue on other TaskManagers. It gets no new slots until it is undrained.";
  const values = await confirm(`Drain ${one.id}`, message, "Drain", [force]);
  if (!values) return;
  await runOperation(`Draining ${one.id}`, async () => {
    await change(one, "drain", { force: values.force === "on" });
    return `The drain of ${one.id} was requested.`;
  });
};

const undrain = (one) =>
  runOperation(`Undraining ${one.id}`, async () => {
    await change(one, "undrain", {});
    return `${one.id} accepts slots again.`;
  });

export const drainButton = (one) => {
  if (!one || one.is_shutting_down) return null;
  const needs = "administer";
  return one.state.startsWith("DRAIN") ? button("Undrain", () => undrain(one), { needs }) : button("Drain", () => drain(one), { needs });
};
