// The Configuration view: live configuration documents, their history, editing and rollback.

import { request, extension } from "./api.js";
import { confirm, notifySuccess } from "./dialog.js";
import { button, el, field, link, table, text } from "./dom.js";
import { time } from "./format.js";
import { userName } from "./session.js";

const jsonInput = (value) => el("textarea", { name: "data", rows: 12, required: true, spellcheck: "false" }, value);

/** The path of a document's view. Its name may contain characters that end a URL's path. */
const viewPath = (scope) => `configuration/${scope.split("/").map(encodeURIComponent).join("/")}`;

/** The path of a document's API route. Slashes are encoded too, because a browser would resolve `..` between them. */
const apiPath = (route, scope) => extension(`${route}/${encodeURIComponent(scope)}`);

const APPLIED = "Running jobs apply the new revision within a second, at a checkpoint.";

const noteFields = () => [
  field("Comment", el("input", { name: "comment" })),
  // With authentication, the author is the user.
  !userName() && field("Author", el("input", { name: "author", placeholder: "default: your IP address" })),
];

/** Writes a revision. `change` is JSON text, because JavaScript would round its numbers. */
const put = async (scope, change, { comment, author }, expectedRevision) => {
  const notes = JSON.stringify({ comment, author: author || undefined, expected_revision: expectedRevision });
  const written = await request(apiPath("config", scope), "PUT", `{${change}, ${notes.slice(1)}`);
  notifySuccess(link(viewPath(written.scope), written.scope), `: revision ${written.revision}`, written.warning ? `. ${written.warning}` : "");
};

/** Opens the dialog that edits a document, or creates one if `scope` is null. Revision 0 expects no document. */
const edit = async (scope, content, revision, refresh) => {
  const fields = [
    scope === null && field("Name", el("input", { name: "scope", required: true, placeholder: "rules" }), "NAME, job/NAME or cluster"),
    field("Content", jsonInput(content), "JSON"),
    ...noteFields(),
  ];
  const perform = async (values) => {
    // Check that the content is a single value, before it becomes a part of the request.
    try {
      JSON.parse(values.data);
    } catch (error) {
      throw new Error(`The content is not valid JSON: ${error.message}`);
    }
    await put(scope ?? values.scope, `"data": ${values.data}`, values, revision).catch((error) => {
      throw scope === null && error.status === 409 ? new Error(`${values.scope} already exists. Choose another name, or edit it.`) : error;
    });
  };
  // A draft belongs to its base revision. Applied to a newer one, it would undo another user's change.
  const draft = `document ${scope ?? "new"} ${revision}`;
  if (await confirm(scope === null ? "New document" : `Edit ${scope}`, APPLIED, "Save", fields, { perform, draft })) refresh();
};

const rollback = async (scope, revision, currentRevision, refresh) => {
  const old = await request(`${apiPath("config", scope)}?revision=${revision}`);
  const message = [`The content and the schema of revision ${revision} become a new revision. ${APPLIED}`, text(old.text)];
  const perform = (values) => put(scope, `"rollback_to": ${revision}`, values, currentRevision);
  if (await confirm(`Roll back ${scope}`, message, "Save", noteFields(), { perform })) refresh();
};

export const configuration = async (scope, refresh) => {
  if (!scope) {
    const list = await request(extension("config"));
    return [
      el("h1", {}, "Configuration documents"),
      el("p", { class: "dim" }, "Running jobs read these documents with ", el("code", {}, "CONFIG('rules', 'key')"), "."),
      el(
        "p",
        {},
        button("New document", () => edit(null, "{}", 0, refresh), { needs: "administer" }),
      ),
      table(
        ["Document"],
        [
          ...list.documents.map((name) => [link(viewPath(name), name)]),
          ...list.deleted.map((name) => [[link(viewPath(name), name), " ", el("span", { class: "dim" }, "deleted")]]),
        ],
        "No documents yet.",
      ),
    ];
  }
  // A deleted document has only its history.
  const orDeleted = (error) => (error.status === 404 ? null : Promise.reject(error));
  const [current, history] = await Promise.all([request(apiPath("config", scope)).catch(orDeleted), request(apiPath("config-history", scope))]);
  const { revision } = current ?? history.revisions[0];
  return [
    el("h1", {}, scope),
    el("pre", { class: "bad" }, current?.problem ?? ""),
    el(
      "p",
      {},
      current
        ? button("Edit", () => edit(scope, current.text, revision, refresh), { needs: "administer" })
        : "This document was deleted. A rollback restores it.",
    ),
    el("div", {}, current && text(current.text)),
    el("h2", {}, "History"),
    table(
      ["#Revision", "Time", "Author", "Comment", ""],
      history.revisions.map((one) => [
        one.revision,
        time(Date.parse(one.time)),
        one.author,
        one.comment,
        one.revision === revision ? "current" : button("Roll back", () => rollback(scope, one.revision, revision, refresh), { needs: "administer" }),
      ]),
    ),
  ];
};
