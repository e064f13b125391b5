// The web UI's entry point: routing, and a refresh of the current view every two seconds.

import { alerts } from "./alerts.js";
import { cluster, taskManager } from "./cluster.js";
import { configuration } from "./configuration.js";
import { el, patch } from "./dom.js";
import { editor } from "./editor.js";
import { ensemble } from "./ensemble.js";
import { events } from "./events.js";
import { isMuted } from "./firing.js";
import { job } from "./job.js";
import { jobs } from "./jobs.js";
import { logsOfLeader } from "./logs.js";
import { pollStatus, otherJobManagers } from "./status.js";
import { userName } from "./session.js";
import { tables } from "./tables.js";

const REFRESH_MS = 2000;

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

const showError = (...message) => {
  const parts = message.flat().filter(Boolean);
  patch(byId("error"), [el("span", {}, parts)]);
  byId("error").hidden = parts.length === 0;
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

/** The route on the screen, and when it was loaded. */
let shown = null;
let shownAt = 0;
/** The route that is being loaded. */
let loading = null;
/** Whether a refresh was requested during the current load. */
let isRefreshQueued = false;

/** The entity of a route. Switching between a job's tabs updates the view in place. */
const entityOf = (hash) => hash?.split("/", 2).join("/");

const show = (hash, view, elements) => {
  const isSame = shown === hash || (view === job && entityOf(shown) === entityOf(hash));
  if (isSame) patch(byId("view"), elements);
  else {
    byId("view").replaceChildren(...elements);
    if (shown !== null) scrollTo(0, 0);
  }
  shown = hash;
  shownAt = Date.now();
};

const showStatus = ({ leader, problem, causes }) => {
  const open = (causes ?? []).filter((one) => !isMuted(one));
  const errors = open.filter((one) => one.severity === "error").length;
  const badge = byId("alerts");
  badge.hidden = open.length === 0;
  badge.className = "badge " + (errors > 0 ? "bad" : "warn");
  badge.textContent = open.length;
  // The alert count in the title is visible from other tabs.
  const heading = byId("view").querySelector("h1")?.firstChild?.textContent;
  document.title = [open.length > 0 && `(${open.length})`, heading && `${heading} ·`, "Streamkeeper"].filter(Boolean).join(" ");
  byId("leader").textContent = [userName(), leader ? `Leader: ${leader.id}` : "No leader"].filter(Boolean).join(" · ");
  byId("leader").title = leader ? `epoch ${leader.epoch}, ${leader.rest_address}` : "";
  showError(problem);
};

/** Marks the view as stale, and links to the other JobManagers. */
const showStale = (error) => {
  byId("view").classList.toggle("stale", shown !== null);
  const staleNote = shownAt > 0 && ` Showing data from ${new Date(shownAt).toLocaleTimeString()}.`;
  const others = error.status === 0 ? otherJobManagers() : [];
  const links = others.map(({ id, url }) => [" ", el("a", { href: `${url}/${location.hash}` }, `Switch to ${id}`), "."]);
  showError(error.message, staleNote, links);
};

const refresh = async () => {
  const hash = currentRoute();
  const [name, ...rest] = hash.split("/").map(decoded);
  const view = VIEWS[name] ?? jobs;
  if (loading === hash) {
    isRefreshQueued = true;
    return;
  }
  loading = hash;
  try {
    const isStatic = shown === hash && view.isStatic;
    // The first render needs the user's role.
    const first = shown === null ? await pollStatus() : null;
    const [status, elements] = await Promise.all([first ?? pollStatus(), isStatic ? null : view(rest.join("/"), refresh)]);
    if (currentRoute() !== hash) return;
    if (elements) show(hash, view, elements);
    byId("view").classList.remove("stale");
    showStatus(status);
  } catch (error) {
    if (currentRoute() === hash) showStale(error);
  } finally {
    // The user may have navigated, in which case another load is in progress.
    if (loading === hash) {
      loading = null;
      if (isRefreshQueued) refresh();
      isRefreshQueued = false;
    }
  }
};

const navigate = () => {
  const [name] = currentRoute().split("/");
  for (const entry of document.querySelectorAll("header nav a")) {
    if (entry.hash === "#/" + (PARENT_VIEWS[name] ?? name)) entry.setAttribute("aria-current", "page");
    else entry.removeAttribute("aria-current");
  }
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
// A refresh would disturb a text selection.
setInterval(() => !document.hidden && getSelection().isCollapsed && refresh(), REFRESH_MS);
document.addEventListener("visibilitychange", () => !document.hidden && refresh());
navigate();
