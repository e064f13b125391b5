"""A single OpenSearch node from conda-forge. Under root it runs as the user `nobody`."""

import contextlib
import json
import os
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from http import HTTPStatus

from harness.checks import check
from server import free_port

SEARCH_TIMEOUT_S = 60


class OpenSearch:
    def __init__(self, programs: str, directory: str) -> None:
        self.directory, self.home, port = directory, f"{programs}/libexec/opensearch", free_port()
        self.url, self.process = f"http://127.0.0.1:{port}", None
        for name in ("config", "logs", "tmp"):
            os.makedirs(f"{directory}/{name}")
        os.makedirs(f"{self.home}/plugins", exist_ok=True)
        shutil.copy(f"{self.home}/config/log4j2.properties", f"{directory}/config")
        settings = {"network.host": "127.0.0.1", "http.port": port, "transport.port": free_port(), "discovery.type": "single-node",
                    "path.data": f"{directory}/data", "path.logs": f"{directory}/logs", "cluster.routing.allocation.disk.threshold_enabled": "false",
                    "http.max_content_length": "1mb"}
        with open(f"{directory}/config/opensearch.yml", "w", encoding="utf-8") as file:
            file.writelines(f"{key}: {value}\n" for key, value in settings.items())
        with open(f"{directory}/config/jvm.options", "w", encoding="utf-8") as file:
            file.write(f"-Xms512m\n-Xmx512m\n-XX:TieredStopAtLevel=1\n-XX:+UseSerialGC\n-Djava.io.tmpdir={directory}/tmp\n"
                       "-javaagent:agent/opensearch-agent.jar\n--add-opens=java.base/java.nio=ALL-UNNAMED\n")
        self.env = {"PATH": os.environ["PATH"], "OPENSEARCH_JAVA_HOME": f"{programs}/lib/jvm", "OPENSEARCH_PATH_CONF": f"{directory}/config",
                    "OPENSEARCH_TMPDIR": f"{directory}/tmp"}
        self.owner = {"user": "nobody", "group": "nogroup"} if os.getuid() == 0 else {}
        if self.owner:
            subprocess.run(["chown", "-R", "nobody", directory], check=True)

    def start(self) -> None:
        with open(f"{self.directory}/out", "ab") as log:
            self.process = subprocess.Popen([f"{self.home}/bin/opensearch"], env=self.env, cwd="/", stdout=log, stderr=log, **self.owner)

    def wait(self) -> None:
        end = time.monotonic() + 300
        while True:
            with contextlib.suppress(OSError):
                self.ask("GET", "/_cluster/health?wait_for_status=yellow")
                return
            check(self.process.poll() is None and time.monotonic() < end, f"OpenSearch does not start: see {self.directory}/out")
            time.sleep(0.3)

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def ask(self, method: str, path: str, body: object = None) -> dict:
        request = urllib.request.Request(self.url + path, None if body is None else json.dumps(body).encode(), {"content-type": "application/json"}, method=method)
        with urllib.request.urlopen(request, timeout=120) as answer:
            return json.load(answer)

    def documents(self, index: str) -> dict[str, dict]:
        """By index and id."""
        deadline = time.monotonic() + SEARCH_TIMEOUT_S
        while True:
            try:
                self.ask("GET", "/_cluster/health?wait_for_status=yellow&wait_for_no_initializing_shards=true&timeout=60s")
                self.ask("POST", f"/{index}/_refresh")
                hits = self.ask("GET", f"/{index}/_search?size=10000")["hits"]["hits"]
                return {f"{hit['_index']}/{hit['_id']}": hit["_source"] for hit in hits}
            except urllib.error.HTTPError as error:
                # A job may create an index after the health check. Its shards cannot be searched until they have started.
                if error.code != HTTPStatus.SERVICE_UNAVAILABLE or time.monotonic() > deadline:
                    raise
