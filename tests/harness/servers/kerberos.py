"""MIT's KDC on 127.0.0.1, with its own realm, database and keytabs."""

import os
import subprocess
from pathlib import Path

from harness.checks import until
from server import free_port

REALM = "STREAMKEEPER.TEST"


class Kdc:
    def __init__(self, directory: str) -> None:
        self.directory = Path(directory, "kdc")
        self.directory.mkdir()
        self.config, self.log = self.directory / "krb5.conf", self.directory / "log"
        address = f"127.0.0.1:{free_port()}"
        self.config.write_text(f"""[libdefaults]
default_realm = {REALM}
dns_lookup_kdc = false
dns_lookup_realm = false
dns_canonicalize_hostname = false
qualify_shortname = ""
rdns = false
udp_preference_limit = 1
default_ccache_name = FILE:{self.directory}/tickets
[realms]
{REALM} = {{
  kdc = {address}
  kdc_listen = {address}
  kdc_tcp_listen = {address}
  database_name = {self.directory}/database
  key_stash_file = {self.directory}/stash
}}
[logging]
kdc = FILE:{self.log}
""")
        self.environment = os.environ | {"KRB5_CONFIG": str(self.config), "KRB5_KDC_PROFILE": str(self.config),
                                         "PATH": f"{os.environ['PATH']}:/usr/sbin"}
        self.java_option = f"-Djava.security.krb5.conf={self.config}"
        self.process: subprocess.Popen[bytes] | None = None
        self.run("kdb5_util", "create", "-s", "-P", os.urandom(8).hex())

    def run(self, *command: str) -> None:
        subprocess.run(command, check=True, capture_output=True, env=self.environment)

    def start(self) -> None:
        self.process = subprocess.Popen(["krb5kdc", "-n"], env=self.environment, stderr=subprocess.DEVNULL)
        until("the KDC", lambda: self.log.exists() and "commencing operation" in self.log.read_text())

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def keytab(self, *principals: str) -> str:
        """Creates principals, and returns the path of a keytab with their keys."""
        path = str(self.directory / f"{principals[0].replace('/', '-')}.keytab")
        for principal in principals:
            self.run("kadmin.local", "addprinc", "-randkey", principal)
            self.run("kadmin.local", "ktadd", "-k", path, principal)
        return path

    def logins(self, principal: str) -> int:
        """How many ticket-granting tickets the principal has been issued."""
        return sum("AS_REQ" in line and "ISSUE" in line and f" {principal}@" in line for line in self.log.read_text().splitlines())


def jaas_section(name: str, principal: str, keytab: str) -> str:
    return f"{name} {{ {login_module(principal, keytab)} }};\n"


def login_module(principal: str, keytab: str) -> str:
    return f'com.sun.security.auth.module.Krb5LoginModule required useKeyTab=true storeKey=true keyTab="{keytab}" principal="{principal}@{REALM}";'
