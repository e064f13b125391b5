#!/usr/bin/env python3
"""Regenerates the manual's screenshots of the web UI, from a demo cluster. It takes about two minutes.

    dist/manual/screenshots.py target/release/streamkeeper
    dist/manual/screenshots.py target/release/streamkeeper --review DIRECTORY   # every view, both themes, desktop and phone

It needs Chromium, chromedriver, Pillow and pyarrow. The images in the manual use the font Inter (Debian: fonts-inter).
"""

from __future__ import annotations

import argparse
import base64
import collections
import io
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

from PIL import Image

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "crates/cluster/tests/foreign"))

from browser import Browser
from standalone import Standalone

SETTINGS = ["execution.checkpointing.interval=5s"]
# The charts get a point every five seconds, and the backpressure alert fires after 40.
WARM_UP_S = 100
DESKTOP, PHONE = (1280, 720), (390, 844)

# A deliberately slow UDF, which backpressures its job without using the CPU.
MODEL = """
import itertools, time

calls = itertools.count()

def score(total: float) -> float:
    if next(calls) % 100 == 0:
        time.sleep(0.13)
    return total / 1000
"""
CATALOG = """
CREATE TABLE payments (
  shop INT, card INT, amount DECIMAL(6, 2), ts AS LOCALTIMESTAMP, WATERMARK FOR ts AS ts - INTERVAL '2' SECOND
) WITH ('connector' = 'datagen', 'rows-per-second' = '2000', 'fields.shop.min' = '1', 'fields.shop.max' = '6',
        'fields.card.min' = '1', 'fields.card.max' = '5000', 'fields.amount.min' = '1', 'fields.amount.max' = '200');
CREATE TABLE scores (card INT, score DOUBLE) WITH ('connector' = 'blackhole');
CREATE TABLE top_cards (window_end TIMESTAMP(3), card INT, total DECIMAL(38, 2)) WITH ('connector' = 'blackhole');
CREATE TABLE shop_ranking (shop INT, total DECIMAL(38, 2)) WITH ('connector' = 'blackhole');
CREATE MATERIALIZED TABLE sales AS
SELECT shop, COUNT(*) AS payments, SUM(amount) AS total FROM payments WHERE amount > 25 * shop GROUP BY shop;
CREATE VIEW best_shops AS SELECT * FROM sales ORDER BY total DESC LIMIT 3;
"""
SLOW_JOB, HEALTHY_JOB = "5f0c2a9e41d7b3866e0d14c7a2b9f358", "b81d47c09a3e52f6d7c4e1a0938f6b25"
EXPORT_JOB = "3c96e0b7d2154a8f9b60c7e21d48a5f0"
JOBS = {
    SLOW_JOB: f"""
SET 'pipeline.name' = 'fraud-scoring';
SET 'python.executable' = '{sys.executable}';
CREATE TEMPORARY FUNCTION score AS 'model.score' LANGUAGE PYTHON;
INSERT INTO scores SELECT card, score(CAST(SUM(amount) AS DOUBLE)) FROM payments GROUP BY card;
""",
    HEALTHY_JOB: """
SET 'pipeline.name' = 'top-cards';
INSERT INTO top_cards SELECT window_end, card, total FROM (
  SELECT *, ROW_NUMBER() OVER (PARTITION BY window_start, window_end ORDER BY total DESC) AS position FROM (
    SELECT window_start, window_end, card, SUM(amount) AS total
    FROM TABLE(TUMBLE(TABLE payments, DESCRIPTOR(ts), INTERVAL '5' SECOND)) GROUP BY window_start, window_end, card)
) WHERE position <= 10;
""",
    # It appears in the lineage of `sales`.
    EXPORT_JOB: """
SET 'pipeline.name' = 'export-ranking';
INSERT INTO shop_ranking SELECT shop, total FROM sales;
""",
}
# Only for a review: its alert would replace the backpressure in the manual's picture of the front page.
FAILED_JOB = "e2a7c51b90d84f63a1b5c8d70e3f9246"
FAILING_SCRIPT = """
SET 'pipeline.name' = 'shop-ratios';
INSERT INTO scores SELECT card, card / (shop - 1) FROM payments;
"""
QUERY = "SELECT 'Shop ' || CAST(shop AS STRING) AS shop, total\nFROM sales\nORDER BY total DESC;"


class View(NamedTuple):
    route: str
    # A pattern that appears when the view has loaded.
    pattern: str
    # A script to run in the SQL editor.
    script: str = ""
    # Links and buttons to click after that.
    clicks: tuple[str, ...] = ()


MANUAL_VIEWS = {
    "jobs": View("", "fraud-scoring is backpressured|has failed"),
    "job": View(f"jobs/{HEALTHY_JOB}", "Throughput"),
    "sql": View("sql", "6 rows · complete", QUERY, ("Chart",)),
    "table": View('tables/["default_database","sales"]', r"shop\s+payments\s+total"),
}
ALL_VIEWS = MANUAL_VIEWS | {
    "backpressure": View(f"jobs/{SLOW_JOB}", "Throughput"),
    "tasks": View(f"jobs/{HEALTHY_JOB}/tasks", "rows in"),
    "timeline": View(f"jobs/{HEALTHY_JOB}/timeline", "latest attempt"),
    "checkpoints": View(f"jobs/{HEALTHY_JOB}/checkpoints", "completed and"),
    "job-events": View(f"jobs/{FAILED_JOB}/events", "job-failed"),
    "job-sql": View(f"jobs/{HEALTHY_JOB}/sql", "INSERT"),
    "settings": View(f"jobs/{HEALTHY_JOB}/settings", "Job configuration"),
    "tables": View("tables", "sales"),
    "alerts": View("alerts", "Receivers"),
    "events": View("events", "job-running"),
    "configuration": View("configuration/shared/rules", "History"),
    "cluster": View("cluster", "Metrics"),
    "zookeeper": View("zookeeper", "Children"),
    "log": View("logs/jobmanager/standalone-0.log", "Follow"),
    "task": View(f"jobs/{SLOW_JOB}/task/1", "Throughput"),
    "failures": View(f"jobs/{FAILED_JOB}/failures", "division by zero"),
    "taskmanager": View("taskmanagers/{taskmanager}", "slots free"),
    "sql-error": View("sql", "not found", "SELECT shop, totl FROM sales;"),
    "dialog-drain": View("taskmanagers/{taskmanager}", "slots free", clicks=("Drain",)),
    "dialog-document": View("configuration/shared/rules", "History", clicks=("Edit",)),
    "dialog-rule": View("alerts", "Receivers", clicks=("JobManagers 3 rules", "Edit")),
}
ALL_VIEWS |= {
    f"dialog-{label.lower().replace(' ', '-')}": View(route, "INSERT|Receivers", clicks=(label,))
    for route, labels in {
        f"jobs/{HEALTHY_JOB}/sql": ("Savepoint", "Rescale", "Stop", "Cancel"),
        "alerts": ("Add webhook", "Add email", "Silence", "Acknowledge", "Resolve"),
    }.items()
    for label in labels
}


def start_demo(cluster: Standalone, jobs: dict[str, str]) -> None:
    def streamkeeper(*arguments: str) -> None:
        subprocess.run([cluster.binary, *arguments, "-m", cluster.rest], cwd=cluster.directory, check=True)

    Path(cluster.directory, "model.py").write_text(MODEL)
    streamkeeper("config", "set", "shared/rules", '{"limit": 900}')
    streamkeeper("run", "--detached", "-e", CATALOG)
    for job, script in jobs.items():
        streamkeeper("run", "--detached", "-e", script, "-p", "2", "--job-id", job)


def capture(browser: Browser, view: View) -> Image.Image:
    browser.js("document.querySelector('dialog')?.close()")
    browser.js("(document.getElementById('view').replaceChildren(), location.hash = '#/' + arguments[0])", view.route)
    if view.script:
        browser.write("//textarea", view.script)
        browser.click("Run")
    browser.see(view.pattern, seconds=60)
    if view.clicks and browser.find("//summary[.='Actions']"):
        # On a phone, a job's buttons are in a menu.
        browser.click("Actions")
    for label in view.clicks:
        browser.click(label)
    # Charts are drawn in the frame after their layout.
    browser.run("document.activeElement.blur(); scrollTo(0, 0); requestAnimationFrame(() => requestAnimationFrame(arguments[0]))")
    # A dialog is centred in the window, however long the page behind it is.
    window = "({ width: innerWidth, height: innerHeight })"
    size = browser.js(f"document.querySelector('dialog') ? {window} : document.body.getBoundingClientRect()")
    clip = {"x": 0, "y": 0, "width": size["width"], "height": size["height"], "scale": 1}
    screenshot = browser.cdp("Page.captureScreenshot", captureBeyondViewport=True, clip=clip)
    return Image.open(io.BytesIO(base64.b64decode(screenshot["data"]))).convert("RGB")


def save(image: Image.Image, path: Path) -> None:
    """Saves with a palette, which makes the file much smaller."""
    small = image.quantize(256, Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE)
    # Each entry becomes the most frequent colour that it stands for, so that backgrounds are not tinted.
    counts = collections.Counter(zip(small.tobytes(), *(band.tobytes() for band in image.split()), strict=True))
    palette = {index: colour for (index, *colour), _ in reversed(counts.most_common())}
    small.putpalette([channel for index in range(256) for channel in palette.get(index, [0, 0, 0])])
    small.save(path, optimize=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary")
    parser.add_argument("--review", type=Path, metavar="DIRECTORY")
    parser.add_argument("--view", action="append", choices=ALL_VIEWS, help="review only this view; may be repeated")
    arguments = parser.parse_args()
    directory, jobs, views, screens = ROOT / "docs/images", JOBS, MANUAL_VIEWS, {"": (*DESKTOP, False)}
    if arguments.review:
        directory, jobs, views = arguments.review, JOBS | {FAILED_JOB: FAILING_SCRIPT}, ALL_VIEWS
        views = {name: views[name] for name in arguments.view or views}
        sizes = {"desktop": DESKTOP, "phone": PHONE}
        screens = {f"-{name}-{theme}": (*size, theme == "dark") for name, size in sizes.items() for theme in ("light", "dark")}
    directory.mkdir(parents=True, exist_ok=True)
    with Standalone(arguments.binary, slots=12, keys=SETTINGS) as cluster:
        start_demo(cluster, jobs)
        taskmanager = cluster.ask("/taskmanagers")[1]["taskmanagers"][0]["id"]
        time.sleep(WARM_UP_S)
        with Browser(cluster.directory) as browser:
            browser.cdp("Emulation.setScrollbarsHidden", hidden=True)
            browser.open(f"http://{cluster.rest}/")
            for suffix, screen in screens.items():
                browser.device(*screen)
                for name, view in views.items():
                    route = view.route.format(taskmanager=taskmanager)
                    image, path = capture(browser, view._replace(route=route)), directory / f"{name}{suffix}.png"
                    if arguments.review:
                        image.save(path, compress_level=1)
                    else:
                        save(image, path)
            if errors := browser.complaints():
                raise RuntimeError("\n".join(errors))


if __name__ == "__main__":
    main()
