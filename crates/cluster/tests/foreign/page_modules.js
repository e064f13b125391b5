// Web UI checks that need a DOM; page.py runs them in Chromium. The last argument receives an error message, or "". Pure modules: tests/web.

const done = arguments[arguments.length - 1];
const load = (name) => import(`/page/${name}.js`);

const equal = (what, is, should) => {
  const [found, wanted] = [JSON.stringify(is), JSON.stringify(should)];
  if (found !== wanted) throw new Error(`${what}: ${found} is not ${wanted}`);
};

/** What is said first: the alert that matters most, and of it what comes up to the first pause. */
const sentences = async () => {
  const { verdict } = await load("verdict");
  const cause = (severity, text, more) => ({ rule: "r", subject: "", severity, text, since_ms: 1, ...more });
  const first = (...causes) =>
    verdict(causes, { running: 1, attention: 0 }, { taskmanagers: 1, "slots-available": 1 }).querySelector("b").textContent;
  const slow = cause("warning", "job a (01234567): x waits for y, which is slow; it reads");
  equal("a warning", first(slow), "a: x waits for y, which is slow;");
  equal("an error", first(slow, cause("error", "the disk is full")), "the disk is full");
  equal(
    "one that somebody sees to",
    first(slow, cause("error", "the disk is full", { acknowledged: { by: "ann" } })),
    "a: x waits for y, which is slow;",
  );
  equal("nothing", first(), "All is well.");
};

(async () => {
  await sentences();
  return "";
})().then(done, (error) => done(String(error)));
