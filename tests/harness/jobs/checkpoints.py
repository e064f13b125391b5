"""Reads and modifies a job's checkpoints, in a directory or in S3."""

import glob
import json
import os


class Files:
    """Checkpoints in a directory."""

    def __init__(self, directory):
        self.directory, self.environment = directory, dict(os.environ)
        self.path = f"file://{directory}"

    def names(self):
        found = glob.glob(f"{self.directory}/**", recursive=True)
        return [os.path.relpath(path, self.directory) for path in found if os.path.isfile(path)]

    def read(self, name):
        with open(f"{self.directory}/{name}", "rb") as file:
            return file.read()

    def write(self, name, content):
        with open(f"{self.directory}/{name}", "r+b") as file:
            file.write(content)


class Objects:
    """The same in S3."""

    def __init__(self, s3, prefix):
        self.s3, self.prefix = s3, prefix
        self.environment = os.environ | {"AWS_ENDPOINT_URL": s3.endpoint, "AWS_ACCESS_KEY_ID": "key", "AWS_SECRET_ACCESS_KEY": "secret"}
        self.path = f"s3://data/{prefix}"

    def names(self):
        return [key.removeprefix(f"{self.prefix}/") for key in self.s3.keys(f"{self.prefix}/")]

    def read(self, name):
        try:
            return self.s3.client.get_object(Bucket="data", Key=f"{self.prefix}/{name}")["Body"].read()
        except self.s3.client.exceptions.NoSuchKey as error:
            raise FileNotFoundError(name) from error

    def write(self, name, content):
        self.s3.put(f"{self.prefix}/{name}", content)


def log_of(directory):
    with open(f"{directory}/log", errors="replace") as file:
        return file.read()


def latest(stored):
    """The manifest of the latest checkpoint, and the checkpoint chain that its files are named from."""
    pointer = next(name for name in stored.names() if name.endswith("/_latest"))
    checkpoint, chain = json.loads(stored.read(pointer))["retained"][-1], os.path.dirname(pointer)
    return json.loads(stored.read(f"{chain}/chk-{checkpoint}/_metadata").splitlines()[0]), chain
