"""A local S3-compatible server (moto), with boto3 as an independent client."""

import os
import signal
import socket
import subprocess
import sys
import time

import pytest

from harness.checks import check
from server import free_port

pytest.importorskip("boto3")
pytest.importorskip("moto")

import boto3

BUCKET = "data"


class S3:
    """A server with one bucket, and an independent client of it; by TLS if it has a certificate and its key."""

    def __init__(self, directory, certificate=None, key=None):
        self.port = free_port()
        self.endpoint = f"{'https' if certificate else 'http'}://127.0.0.1:{self.port}"
        secure = ["-c", certificate, "-k", key] if certificate else []
        program = os.path.join(os.path.dirname(sys.executable), "moto_server")
        with open(f"{directory}/moto.log", "w") as log:
            # Few keys on a page of a listing: so all of them have several.
            environment = os.environ | {"MOTO_S3_DEFAULT_MAX_KEYS": "7"}
            self.process = subprocess.Popen([program, "-H", "127.0.0.1", "-p", str(self.port), *secure], stdout=log, stderr=log, env=environment)
        self.client = boto3.client("s3", endpoint_url=self.endpoint, region_name="us-east-1", aws_access_key_id="key", aws_secret_access_key="secret",
                                   verify=certificate)
        end = time.monotonic() + 60
        while True:
            try:
                socket.create_connection(("127.0.0.1", self.port)).close()
                break
            except OSError:
                check(time.monotonic() < end and self.process.poll() is None, "the S3 server does not start")
                time.sleep(0.1)
        self.client.create_bucket(Bucket=BUCKET)

    def settings(self):
        return {"s3.endpoint": self.endpoint, "s3.access-key": "key", "s3.secret-key": "secret"}

    def put(self, key, body):
        self.client.put_object(Bucket=BUCKET, Key=key, Body=body)

    def keys(self, prefix):
        pages = self.client.get_paginator("list_objects_v2").paginate(Bucket=BUCKET, Prefix=prefix)
        return [found["Key"] for page in pages for found in page.get("Contents", [])]

    def lines(self, prefix):
        """The lines of all objects that can be seen below a prefix."""
        visible = [key for key in self.keys(prefix) if not any(name[:1] in "._" for name in key.split("/"))]
        return [line for key in visible for line in self.client.get_object(Bucket=BUCKET, Key=key)["Body"].read().decode().splitlines()]

    def uploads(self, prefix):
        found = self.client.list_multipart_uploads(Bucket=BUCKET, Prefix=prefix).get("Uploads", [])
        return [upload["Key"] for upload in found]

    def pause(self, seconds):
        self.process.send_signal(signal.SIGSTOP)
        time.sleep(seconds)
        self.process.send_signal(signal.SIGCONT)

    def stop(self):
        self.process.kill()
        self.process.wait()
