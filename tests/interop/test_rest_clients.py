"""The REST API and the web UI, driven by Flink's CLI, a generated Flink client, Schemathesis and Chromium."""

import pytest

from harness.paths import FOREIGN, REST_SCRIPTS
from harness.scripts import run_command, run_python

CLIENTS_PYTHON = FOREIGN / "rest-venv/bin/python"


@pytest.mark.needs("chromium")
def test_web_ui(binary, pytestconfig):
    run_python(REST_SCRIPTS / "page.py", binary, *([] if pytestconfig.option.long else ["--short"]))


@pytest.mark.needs("rest-clients")
def test_generated_flink_client(binary):
    run_command(CLIENTS_PYTHON, REST_SCRIPTS / "flink_api.py", binary)


@pytest.mark.nightly
@pytest.mark.needs("rest-clients")
@pytest.mark.parametrize("options", [pytest.param([], id="open"), pytest.param(["--login"], id="authenticated")])
def test_openapi_fuzzing(parameters, options):
    args = parameters()
    run_command(CLIENTS_PYTHON, REST_SCRIPTS / "openapi.py", args.binary, args.seed, *options)


@pytest.mark.nightly
@pytest.mark.needs("flink")
@pytest.mark.usefixtures("java17")
def test_flink_cli(binary):
    run_python(REST_SCRIPTS / "flink_cli.py", binary)
