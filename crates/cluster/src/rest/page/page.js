// The web UI's entry point: routing, and a refresh of the current view every two seconds.
//
// Invariant: a view is current, or the page says that it is not. A view therefore throws if it cannot load its
// data, and does not fall back to older data.

import { alerts } from "./alerts.js";
import { Refusal } from "./api.js";
import { cluster, taskManager } from "./cluster.js";
import { configuration } from "./configuration.js";
import { dismissOldNotices } from "./dialog.js";
import { button, el, link, patch } from "./dom.js";
import { editor } from "./editor.js";
import { ensemble } from "./ensemble.js";
import { events } from "./events.js";
import { isMuted } from "./firing.js";
import { time } from "./format.js";
import { job } from "./job.js";
import { jobs } from "./jobs.js";
import { logsOfLeader } from "./logs.js";
import { pollStatus, otherJobManagers } from "./status.js";
import { tables } from "./tables.js";

const REFRESH_MS = 2000;
/** The age from which a view counts as stale, although no request has failed. */
const MAX_AGE_MS = 8000;

/** A view takes the rest of the route and a refresh function, and returns its elements. */
const VIEWS = {
  "": jobs,
  jobs: job,
  cluster,
  taskmanagers: taskManager,
  sql: editor,
  tables,
  events,
  alerts,
  configuration,
  zookeeper: ensemble,
  logs: logsOfLeader,
};

/** The navigation entry of each view that has none of its own. */
const PARENT_VIEWS = { jobs: "", taskmanagers: "cluster", zookeeper: "cluster", logs: "cluster" };

const byId = (id) => document.getElementById(id);

/** Fills the message bar with this id, or hides it if the message is empty. */
const showMessage = (id, ...message) => {
  const parts = message.flat(2).filter(Boolean);
  patch(byId(id), [el("span", {}, parts)]);
  byId(id).hidden = parts.length === 0;
};

/** A URL may contain invalid escapes. */
const decoded = (part) => {
  try {
    return decodeURIComponent(part);
  } catch {
    return part;
  }
};

const currentRoute = () => location.hash.replace(/^#?\/?/, "");

/** The route on the screen, or null, and when it was loaded. */
let shown = null;
let shownAt = 0;
/** The route that is being loaded. */
let loading = null;
/** Whether a refresh was requested during the current load. */
let isRefreshQueued = false;
/** The error of the last load, or null. */
let failure = null;
/** The last status of the cluster, or null if its poll has failed. */
let status = null;

const nameOf = (route) => route.split("/")[0];

const unknownView = async () => {
  throw new Refusal(404, "This page does not exist.");
};

const viewOf = (route) => (Object.hasOwn(VIEWS, nameOf(route)) ? VIEWS[nameOf(route)] : unknownView);

/** Whether the screen shows a route's object. All tabs of a job count as one object. */
const showsObjectOf = (route) => {
  const jobOf = (other) => other?.split("/", 2).join("/");
  return shown === route || (viewOf(route) === job && jobOf(shown) === jobOf(route));
};

const show = (route, elements) => {
  if (showsObjectOf(route)) patch(byId("view"), elements);
  else {
    byId("view").replaceChildren(...elements);
    scrollTo(0, 0);
  }
  shown = route;
  shownAt = Date.now();
};

const clearView = (...elements) => {
  byId("view").replaceChildren(...elements);
  shown = null;
};

/** A refresh would disturb a text selection. */
const isPaused = () => shown !== null && !getSelection().isCollapsed && byId("view").contains(getSelection().anchorNode);

const resumeUpdates = () => {
  getSelection().removeAllRanges();
  refresh();
};

const describeFailure = (error) => {
  if (error.status === 401) return [error.message, " ", button("Sign in", () => location.reload(), { class: "plain" })];
  const others = error.status === 0 ? otherJobManagers() : [];
  return [error.message, others.flatMap(({ id, url }) => [" ", el("a", { href: `${url}/${location.hash}` }, `Switch to ${id}`), "."])];
};

/**
 * Shows whether the view is current. A stale view is dimmed, states its age, and offers no actions, because they
 * would be based on its data. This is the only place that decides on that.
 */
const showFreshness = () => {
  const hasData = shown !== null && !viewOf(shown).isStatic;
  const isOld = hasData && Date.now() - shownAt > MAX_AGE_MS;
  const isHeld = hasData && !failure && isPaused();
  const age = hasData && ` Showing data from ${time(shownAt)}.`;

  const isLeaving = shown !== null && !showsObjectOf(currentRoute());
  byId("view").classList.toggle("stale", isOld || (hasData && failure !== null));
  byId("view").classList.toggle("leaving", isLeaving);

  const resume = button("Resume updates", resumeUpdates, { class: "plain" });
  showMessage("paused", isHeld && ["Updates are paused while text is selected.", age, " ", resume]);
  if (failure) showMessage("error", describeFailure(failure), age);
  else if (isOld && !isHeld) showMessage("error", "Waiting for the JobManager to respond.", age);
  else showMessage("error", status?.problem);
  showHeader(isOld ? null : status);
};

/** Shows the alert count, the user and the leader. Without a current status, it claims nothing about them. */
const showHeader = (current) => {
  const open = (current?.causes ?? []).filter((one) => !isMuted(one));
  const badge = byId("alerts");
  badge.hidden = open.length === 0;
  badge.className = "badge " + (open.some((one) => one.severity === "error") ? "bad" : "warn");
  badge.textContent = open.length;
  // The alert count in the title is visible from other tabs.
  const heading = byId("view").querySelector("h1")?.firstChild?.textContent;
  document.title = [open.length > 0 && `(${open.length})`, heading && `${heading} ·`, "Streamkeeper"].filter(Boolean).join(" ");

  const leader = current?.leader;
  const leadership = current && (leader ? `Leader: ${leader.id}` : "No leader");
  const user = current?.user?.name && `${current.user.name} (${current.user.role})`;
  byId("leader").textContent = [user, leadership].filter(Boolean).join(" · ");
  byId("leader").title = leader ? `epoch ${leader.epoch}, ${leader.rest_address}` : "";
};

const loadStatus = async () => {
  try {
    status = await pollStatus();
  } catch (error) {
    status = null;
    throw error;
  }
};

const loadView = async (route) => {
  const view = viewOf(route);
  if (shown === route && view.isStatic) return null;
  return view(route.split("/").slice(1).map(decoded).join("/"), refresh);
};

/** Loads the status and a view. The view needs the user's role, so it waits for a status that is unknown. */
const load = async (route) => {
  if (status === null) {
    await loadStatus();
    return loadView(route);
  }
  const [, elements] = await Promise.all([loadStatus(), loadView(route)]);
  return elements;
};

const refresh = async () => {
  const route = currentRoute();
  if (loading === route) {
    isRefreshQueued = true;
    return;
  }
  loading = route;
  try {
    const elements = await load(route);
    if (currentRoute() !== route) return;
    if (elements) show(route, elements);
    failure = null;
  } catch (error) {
    if (currentRoute() !== route) return;
    failure = error;
    // Old data is of no use if it describes another object, or one that is gone or that the user may not see.
    if (!showsObjectOf(route) || [401, 403, 404].includes(error.status)) clearView(el("p", {}, link("", "Go to the jobs")));
  } finally {
    // The user may have navigated, in which case another load is in progress.
    if (loading === route) {
      loading = null;
      if (isRefreshQueued) refresh();
      isRefreshQueued = false;
    }
    showFreshness();
  }
};

const tick = () => {
  if (document.hidden) return;
  if (shown !== null && !showsObjectOf(currentRoute())) clearView("Loading…");
  showFreshness();
  // Each rejected request would count as a failed sign-in.
  const isSignedOut = failure?.status === 401;
  if (!isSignedOut && (!isPaused() || viewOf(currentRoute()).isStatic)) refresh();
};

const navigate = () => {
  const name = nameOf(currentRoute());
  for (const entry of document.querySelectorAll("header nav a")) {
    if (entry.hash === "#/" + (PARENT_VIEWS[name] ?? name)) entry.setAttribute("aria-current", "page");
    else entry.removeAttribute("aria-current");
  }
  dismissOldNotices();
  showFreshness();
  refresh();
};

// Following the skip link would change the route.
document.querySelector(".skip").addEventListener("click", (event) => {
  event.preventDefault();
  byId("view").focus();
});
addEventListener("hashchange", navigate);
addEventListener("changed", refresh);
addEventListener("keydown", (event) => {
  const search = event.key === "/" && !event.target.matches("input, textarea, select") && byId("view").querySelector("input[type=search]");
  if (!search) return;
  event.preventDefault();
  search.focus();
});
setInterval(tick, REFRESH_MS);
document.addEventListener("visibilitychange", tick);
navigate();
