// What a job was submitted with. The JobManager gives no secrets.

import { ask } from "./api.js";
import { el, table } from "./dom.js";

const keys = (entries, empty) =>
  table(
    ["Key", "Value"],
    entries.map((entry) => entry.map((text) => el("code", { class: "anywhere" }, text))),
    empty,
  );

export const settingsTab = async (job) => {
  const [{ "execution-config": found }, ofCluster] = await Promise.all([ask(`jobs/${job.jobid}/config`), ask("jobmanager/config")]);
  if (job.ended_ms > 0) return [el("p", { class: "dim" }, "It is kept only while the job runs.")];
  const cluster = new Map(ofCluster.map(({ key, value }) => [key, value]));
  const entries = Object.entries(found["user-config"]);
  const isOwn = ([key, value]) => cluster.get(key) !== value;
  return [
    el("p", {}, el("b", {}, `Parallelism ${found["job-parallelism"]}.`), " ", found["restart-strategy"]),
    el("h2", {}, "Set for this job"),
    keys(entries.filter(isOwn), "Nothing."),
    el("h2", {}, "As in the cluster's configuration"),
    keys(
      entries.filter((entry) => !isOwn(entry)),
      "Nothing.",
    ),
    el("p", { class: "dim" }, "All other keys have their defaults. Secrets are shown as ******."),
  ];
};
