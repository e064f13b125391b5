"""ML_PREDICT against a mock of the OpenAI API: ordering, concurrency, retries, token budgets and restores."""

import collections
import glob
import http.server
import json
import subprocess
import threading

import pytest

from harness.checks import check, until
from harness.jobs.bad_rows import committed, files, letter_ids, policy
from harness.paths import BINARY
from processes import Cluster
from server import free_port

KEY = "sk-0123456789"
TOKENS = 10

CHOICES = {
    "parts": {"message": {"content": [{"type": "thinking", "thinking": [{"type": "text", "text": "hm"}]}, *({"type": "text", "text": text} for text in "ab")]}},
    "blank": {"message": {"content": ""}, "finish_reason": "stop"},
    "refused": {"message": {"content": None, "refusal": "I cannot help"}, "finish_reason": "stop"},
    "filtered": {"message": {}, "finish_reason": "content_filter"},
    "cut": {"message": {"content": ""}, "finish_reason": "length"},
}


class Model(http.server.BaseHTTPRequestHandler):
    """Answers with the text in capitals, unless that says what else is to happen."""

    port = None
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    changed = threading.Condition()
    asked, requests, open, most = collections.Counter(), [], 0, 0
    together, over = threading.Barrier(8), threading.Event()

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["content-length"])))
        text = request.get("input") or request["messages"][-1]["content"]
        with Model.changed:
            Model.asked[text] += 1
            Model.requests.append(request)
            Model.open += 1
            times, Model.most = Model.asked[text], max(Model.most, Model.open)
            Model.changed.notify_all()
        status, answer = self.answer(request, text, times)
        with Model.changed:
            Model.open -= 1
        if status is None:
            self.close_connection = True
            return
        body = json.dumps(answer).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.send_header("retry-after", "0")
        self.end_headers()
        self.wfile.write(body)

    def answer(self, request, text, times):
        if self.headers["authorization"] != f"Bearer {KEY}":
            return 401, {"error": {"message": f"Incorrect API key: {self.headers['authorization']}"}}
        if text == "silent":
            Model.over.wait()
        if text.startswith("together"):
            Model.together.wait(60)
        if text == "first":
            with Model.changed:
                Model.changed.wait_for(lambda: Model.asked["last"], 60)
        failures = {"wrong": (400, {"error": {"message": "too long"}}), "down": (503, {}), "silent": (None, None), "empty": (200, {})}
        failures["long"] = 400, {"error": {"code": "context_length_exceeded"}}
        failures["poor"] = 429, {"error": {"code": "insufficient_quota"}}
        failures |= {"busy": [(429, {}), (None, None), (500, {})][times - 1]} if times <= 3 else {}
        if text in failures:
            return failures[text]
        if text == "reasoning" and "max_tokens" in request:
            return 400, {"error": {"param": "max_tokens", "message": "Use 'max_completion_tokens' instead."}}
        if text in CHOICES:
            return 200, {"choices": [CHOICES[text]]}
        if self.path == "/v1/embeddings":
            return 200, {"data": [{"embedding": [len(text), 0.5][: request["dimensions"]]}]}
        choices = [{"message": {"content": text.upper() + "!" * at}} for at in range(request.get("n", 1))]
        return 200, {"choices": choices, "usage": {"total_tokens": TOKENS}}

    def log_message(self, *_):
        pass


class Server(http.server.ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, *_):
        """Jobs that fail or are killed hang up."""


@pytest.fixture(scope="module", autouse=True)
def model_server(binary):
    Model.port = free_port()
    with Server(("127.0.0.1", Model.port), Model) as mock, pytest.MonkeyPatch.context() as patch:
        patch.setenv("NO_PROXY", "127.0.0.1")
        threading.Thread(target=mock.serve_forever, daemon=True).start()
        yield
        Model.over.set()
        mock.shutdown()


def model(output="answer STRING", path="chat/completions", **more):
    options = {"provider": "openai", "endpoint": f"http://127.0.0.1:{Model.port}/v1/{path}", "api-key": KEY, "model": "small"}
    options |= {name.replace("__", ".").replace("_", "-"): value for name, value in more.items()}
    return f"CREATE MODEL m INPUT (text STRING) OUTPUT ({output}) WITH ({', '.join(f'{k!r} = {str(v)!r}' for k, v in options.items())});\n"


def of(*texts, config=""):
    rows = ", ".join("(CAST(NULL AS STRING))" if text is None else f"(CAST('{text}' AS STRING))" for text in texts)
    return f"CREATE TEMPORARY VIEW t (s) AS VALUES {rows}; SELECT * FROM ML_PREDICT(TABLE t, MODEL m, DESCRIPTOR(s){config})"


def run(script, *options):
    with Model.changed:
        Model.asked.clear()
        Model.requests, Model.most = [], 0
    command = [BINARY, "sql", "--quiet", "-e", script, *options]
    return subprocess.run(command, check=False, capture_output=True, text=True, timeout=180)


def gives(script, expected, *options):
    done = run(script, *options)
    check(done.returncode == 0, f"{script}\n{done.stderr}")
    check(done.stdout.splitlines() == [f"+I[{row}]" for row in expected], f"{script}\nexpected {expected}\ngot {done.stdout}")


def fails(script, *told):
    done = run(script)
    check(done.returncode != 0 and all(part in done.stderr for part in told), f"{script}\ndoes not say {told}:\n{done.stderr}")
    check(KEY not in done.stderr, f"the key is shown: {done.stderr}")


def test_chat_embeddings_and_ordering(directory):
    options = {"system_prompt": "Shout.", "top_p": 0.5, "maxTokens": 7, "n": 2, "stop": "a,b", "response_format": "json_object"}
    gives(model(**options) + of('"ä"', None), ['"ä", "Ä"', '"ä", "Ä"!', "null, null"])
    messages = [{"role": "system", "content": "Shout."}, {"role": "user", "content": '"ä"'}]
    sent = {"model": "small", "messages": messages, "top_p": 0.5, "max_tokens": 7, "n": 2, "stop": ["a", "b"]}
    check(Model.requests == [sent | {"response_format": {"type": "json_object"}}], Model.requests)
    gives(model("v ARRAY<FLOAT>", "embeddings", dimension=2) + of("abc"), ["abc, [3.0, 0.5]"])
    # None is answered before eight are there.
    texts = [f"together {at}" for at in range(32)]
    gives(model() + of(*texts, config=", MAP['max-concurrent-operations', '8']"), [f"{text}, {text.upper()}" for text in texts])
    check(Model.most == 8, f"{Model.most} requests at a time")
    # The first is answered last; watermarks wait for it, or it would be late.
    with open(f"{directory}/t.csv", "w") as file:
        file.writelines(f"{text},2024-01-01 00:00:0{at}\n" for at, text in enumerate(["first", "b", "c", "d", "last"]))
    gives(
        model("s STRING") + "CREATE TABLE t (s STRING, ts TIMESTAMP(3), WATERMARK FOR ts AS ts) WITH "
        f"('connector' = 'filesystem', 'path' = '{directory}/t.csv', 'format' = 'csv');"
        "SELECT LISTAGG(s0) FROM TABLE(ML_PREDICT(INPUT => TABLE t, MODEL => MODEL m, ARGS => DESCRIPTOR(s))) GROUP BY TUMBLE(ts, INTERVAL '2' SECOND)",
        ["FIRST,B", "C,D", "LAST"],
    )
    # A filter on the table costs nothing.
    gives(model() + of("a", "b") + " WHERE s = 'b'", ["b, B"])
    check(Model.asked == {"b": 1}, Model.asked)


def test_forms_of_responses() -> None:
    gives(model() + of("parts", "blank"), ["parts, ab", "blank, "])
    for text, error in [("refused", "I cannot help"), ("filtered", "content filter"), ("cut", "raise 'max-tokens'")]:
        fails(model() + of(text), error)
    gives(model(max_tokens=7, error_handling_strategy="failover") + of("reasoning"), ["reasoning, REASONING"])
    check([request.get("max_completion_tokens") for request in Model.requests] == [None, 7], Model.requests)


def test_retries_and_errors(tmp_path):
    gives(model() + of("busy", "a"), ["busy, BUSY", "a, A"])
    check(Model.asked == {"busy": 4, "a": 1}, Model.asked)
    for text, told, times in [("down", "after 3 attempts", 3), ("wrong", "too long", 1), ("poor", "insufficient_quota", 1), ("empty", "no result", 1)]:
        fails(model(retry_num=2) + of(text), "model `m`", told)
        check(Model.asked[text] == times, Model.asked)
    fails(model(error_handling_strategy="failover") + of("busy"), "429")
    fails(model(api_key=KEY + "x") + of("a"), "401", "Incorrect API key")
    (tmp_path / "key").write_text(KEY)
    gives(model(api_key=f"${{file:{tmp_path}/key}}") + of("a"), ["a, A"])
    (tmp_path / "key").write_text(KEY + "x")
    fails(model(api_key=f"${{file:{tmp_path}/key}}") + of("a"), "401", "Incorrect API key")
    fails(model() + of("silent", config=", MAP['timeout', '500 ms']"), "model `m`")
    fails(model(retry_num=1).replace(str(Model.port), str(free_port())) + of("a"), "cannot be reached")
    gives(model(retry_num=1, retry_fallback_strategy="IGNORE") + of("down", "a"), ["a, A"])
    output = "answer STRING, `http-status-code` INT METADATA, `error-string` STRING METADATA, `http-headers-map` MAP<STRING, ARRAY<STRING>> METADATA"
    columns = "answer, `http-status-code`, `error-string` LIKE '%too long%', `http-headers-map`['retry-after']"
    gives(model(output, error_handling_strategy="IGNORE") + of("wrong", "a").replace("*", columns), ["null, 400, true, [0]", "A, null, null, null"])


def job(directory, rows, **options):
    return model(**options) + f"""
        SET 'execution.checkpointing.interval' = '100 ms'; SET 'execution.checkpointing.dir' = '{directory}/checkpoints';
        CREATE TABLE g (n INT, s AS 'row ' || CAST(n AS STRING)) WITH ('connector' = 'datagen', 'rows-per-second' = '100',
            'fields.n.kind' = 'sequence', 'fields.n.start' = '1', 'fields.n.end' = '{rows}');
        CREATE TABLE o (answer STRING) WITH ('connector' = 'filesystem', 'path' = '{directory}/out', 'format' = 'raw');
        INSERT INTO o SELECT answer FROM ML_PREDICT(TABLE g, MODEL m, DESCRIPTOR(s))"""


def written(directory):
    lines = []
    for name in glob.glob(f"{directory}/out/*"):
        with open(name) as file:
            lines += file.read().splitlines()
    return sorted(lines)


def test_budgets_and_restores(directory):
    """A job that has used its budget fails, still has behind a restore, and goes on with a larger one: each row is written once."""
    fails(job(directory, 300, budget__total=200 * TOKENS), "'budget.total' is 2000")
    check(200 <= len(Model.requests) < 210, f"{len(Model.requests)} requests for a budget of 200")
    kept, restored = len(written(directory)), ["--from-checkpoint", f"{directory}/checkpoints"]
    done = run(job(directory, 300, budget__total=200 * TOKENS), *restored)
    check("budget.total" in done.stderr and len(Model.requests) < 210 - kept, f"{len(Model.requests)} requests behind {kept} rows: {done.stderr}")
    gives(job(directory, 300, budget__total=400 * TOKENS), [], *restored, "-p", "2")
    check(written(directory) == sorted(f"ROW {n}" for n in range(1, 301)), written(directory))
    script = model(budget__per_minute=3 * TOKENS) + of(*"uvwxyz", config=", MAP['max-concurrent-operations', '1']")
    with subprocess.Popen([BINARY, "sql", "--quiet", "-e", script], stdout=subprocess.PIPE, text=True) as waiting:
        shown = [waiting.stdout.readline() for _ in range(3)]
        # Meanwhile another job runs from its beginning to its end.
        subprocess.run([BINARY, "sql", "-e", "SELECT 1"], check=True, capture_output=True)
        waiting.kill()
    check(shown[2] == "+I[w, W]\n" and not Model.asked["x"], f"more than a minute's budget: {Model.asked}")
    # Killed while rows are on their way.
    directory += "/killed"
    with subprocess.Popen([BINARY, "sql", "--quiet", "-e", job(directory, 300), "-p", "2"]) as first:
        until("some rows", lambda: len(written(directory)) > 50)
        first.kill()
    gives(job(directory, 300), [], "--from-checkpoint", f"{directory}/checkpoints")
    check(written(directory) == sorted(f"ROW {n}" for n in range(1, 301)), written(directory))


def test_on_a_cluster(binary, directory, cleanup):
    cluster = Cluster(binary, f"keeper:{binary}", directory, job_managers=1, task_managers=1)
    cleanup.callback(cluster.stop_all)
    cluster.start_all()
    cluster.leading()
    gives(model() + of("busy", "a"), ["busy, BUSY", "a, A"], "-m", f"127.0.0.1:{cluster.rest['jm0']}")


def test_rejected_text_is_a_bad_row_but_an_unexplained_error_is_not(directory):
    def script(*texts):
        return policy(directory) + files(directory, "u", "s STRING, answer STRING") + model() + of(*texts).replace("SELECT", "INSERT INTO u SELECT")

    fails(script("wrong"), "too long")
    assert run(script("a", "long", "refused", "b")).returncode == 0
    assert (sorted(row["answer"] for row in committed(directory, "u")), letter_ids(directory)) == (["A", "B"], ["long", "refused"])
