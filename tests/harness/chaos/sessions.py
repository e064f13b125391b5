"""A client's connection to the PostgreSQL port of one host, which may be frozen, cut off or dead."""

import contextlib
import socket
import threading

import psycopg

from harness.clusters.secured_cluster import PASSWORD

SQL_PORT = 5433
USER = "administer"
STATEMENT_TIMEOUT_S = 5
NO_RESPONSE = "no response"


class Session:
    """Connects on demand, and again after each error. `notices` has those of the last statement."""

    def __init__(self, host: str, address: str, timeout_s: float = STATEMENT_TIMEOUT_S) -> None:
        self.host, self.address, self.timeout_s = host, address, timeout_s
        self.connection: psycopg.Connection | None = None
        self.notices: list[str] = []

    def connect(self) -> psycopg.Connection:
        if self.connection is None:
            self.connection = psycopg.connect(host=self.address, port=SQL_PORT, user=USER, password=PASSWORD, autocommit=True,
                                              connect_timeout=STATEMENT_TIMEOUT_S)
            self.connection.add_notice_handler(lambda notice: self.notices.append(notice.message_primary))
        return self.connection

    def execute(self, statement: str, *parameters: object) -> list[tuple]:
        connection = self.connect()
        self.notices.clear()

        # A frozen host still acknowledges packets, so no timeout of TCP or of the server would end the wait.
        with socket.fromfd(connection.fileno(), socket.AF_INET, socket.SOCK_STREAM) as duplicate:
            watchdog = threading.Timer(self.timeout_s, shut_down, [duplicate])
            watchdog.start()
            try:
                cursor = connection.execute(statement, parameters or None)
                return cursor.fetchall() if cursor.description else []
            except psycopg.Error:
                self.close()
                raise
            finally:
                watchdog.cancel()
                watchdog.join()

    def close(self) -> None:
        if self.connection is not None:
            self.connection.close()
            self.connection = None


def shut_down(connection: socket.socket) -> None:
    # The peer may have reset the connection already.
    with contextlib.suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)


def describe(error: psycopg.Error) -> str:
    return f"{error.sqlstate}: {error.diag.message_primary}" if error.sqlstate else NO_RESPONSE
