"""A local MariaDB server from Debian's packages. Under root it runs as the user `nobody`."""

import os
import pwd
import subprocess
import time

from server import free_port


class MariaDb:
    user = "al"

    def __init__(self, directory: str) -> None:
        self.directory, self.port = directory, free_port()
        self.url = self.at("127.0.0.1", "useSSL=false")
        for name in ("server", "other"):
            subprocess.run(["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=localhost", "-addext",
                            "subjectAltName=DNS:localhost", "-keyout", f"{name}.key", "-out", f"{name}.crt"], check=True, capture_output=True, cwd=directory)
        self.owner = {"user": "nobody", "group": "nogroup"} if os.getuid() == 0 else {}
        if self.owner:
            for path in (directory, f"{directory}/server.key"):
                os.chown(path, *pwd.getpwnam("nobody")[2:4])
        # A starting server deletes all temporary tables in its tmpdir, which can crash another server that shares it.
        install = ["mariadb-install-db", "--no-defaults", f"--datadir={directory}/data", f"--tmpdir={directory}",
                   "--auth-root-authentication-method=normal", "--skip-test-db"]
        subprocess.run(install, check=True, capture_output=True, cwd="/", **self.owner)
        self.process: subprocess.Popen[bytes] | None = None

    def at(self, host: str, parameters: str) -> str:
        return f"jdbc:mysql://{host}:{self.port}/shop?{parameters}"

    def start(self) -> None:
        options = {"datadir": "data", "socket": "socket", "log-error": "log", "pid-file": "pid", "ssl-cert": "server.crt", "ssl-key": "server.key",
                   "ssl-ca": "server.crt", "tmpdir": "."}
        command = ["mariadbd", "--no-defaults", "--bind-address=127.0.0.1", f"--port={self.port}", "--default-time-zone=+02:00",
                   *(f"--{option}={self.directory}/{name}" for option, name in options.items())]
        self.process = subprocess.Popen(command, cwd="/", stderr=subprocess.DEVNULL,
                                        env={**os.environ, "PATH": os.environ["PATH"] + ":/usr/sbin"}, **self.owner)
        end = time.monotonic() + 60
        while subprocess.run(self.shell("SELECT 1", "mysql"), check=False, capture_output=True).returncode != 0:
            if time.monotonic() > end or self.process.poll() is not None:
                raise TimeoutError(f"MariaDB does not start: see {self.directory}/log")
            time.sleep(0.2)

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def shell(self, statement: str, database: str) -> list[str]:
        return ["mariadb", "--no-defaults", f"--socket={self.directory}/socket", "-u", "root", "--default-character-set=utf8mb4", "-N", "-B",
                "-e", statement, database]

    def ask(self, statement: str, database: str = "shop") -> list[str]:
        done = subprocess.run(self.shell(statement, database), check=True, capture_output=True, text=True)
        return done.stdout.replace("\t", ",").splitlines()
