// The cluster status that all views share: the leader, the user, alerts and the other JobManagers.

import { request, extension } from "./api.js";
import { notice } from "./dialog.js";
import { causesOf } from "./firing.js";
import { setUser } from "./session.js";

const JOBMANAGERS_REFRESH_MS = 30_000;

let others = { at: -Infinity, list: [] };
let alerts = null;
/** The last known leader. */
let leader = null;

const fetchCauses = async () => {
  try {
    return causesOf(await request(extension("alerts")));
  } catch {
    // A JobManager may run without alerting. If the leader is lost, the view's own requests report that.
    return null;
  } finally {
    alerts = null;
  }
};

/** The root causes of the firing alerts, or null if they are unavailable. Concurrent callers share a request. */
export const alertCauses = () => (alerts ??= fetchCauses());

const refreshOtherJobManagers = () => {
  others = { ...others, at: performance.now() };
  request(extension("jobmanagers")).then(
    (response) => (others.list = response.others),
    // The last list is needed most when this JobManager is unreachable.
    () => {},
  );
};

/** Fetches the status. It is called on each refresh. */
export const pollStatus = async () => {
  const [leadership, causes] = await Promise.all([request(extension("leader")), alertCauses()]);
  setUser(leadership.user);

  const hasNewLeader = leadership.leader && leader && leadership.leader.epoch !== leader.epoch;
  if (hasNewLeader) notice(`The leader has changed to ${leadership.leader.id}. Charts and the histories of checkpoints and failures start again.`);
  leader = leadership.leader ?? leader;
  if (hasNewLeader || performance.now() - others.at > JOBMANAGERS_REFRESH_MS) refreshOtherJobManagers();
  return { ...leadership, causes };
};

/** The epoch of the last known leader. Data that a view caches from a leader is valid for that epoch only. */
export const leaderEpoch = () => leader?.epoch;

/** The last known standby JobManagers. */
export const otherJobManagers = () => others.list;
