"""Mock alert receivers: a webhook, SMTP servers, a command, and the APIs of Slack, Teams, PagerDuty and Alertmanager.

Each records the statuses that it receives, in order, by rule and alert key. A mock rejects what the real service would
reject, and records the request in `wrong`.
"""

import base64
import collections
import datetime
import http.server
import json
import re
import socketserver
import ssl
import sys
import threading
import time

from server import free_port

PASSWORD = "hunter2"
ROUTING_KEY = "0123456789abcdef0123456789abcdef"
# An address that the mail servers do not know.
UNKNOWN = "gone@example.com"
# Whoever sends too much is to come back after so many seconds.
PAUSE = 3


class Refused(Exception):
    """What a service does not take, and why."""


def demand(holds, what):
    if not holds:
        raise Refused(what)


def is_time(text):
    return isinstance(text, str) and datetime.datetime.fromisoformat(text).tzinfo is not None


def in_text(text):
    """Alerts of a text for people, which names no keys."""
    for status, rule in re.findall(r"^\[(\w+)\] ([\w\\-]+): ", text, re.MULTILINE):
        yield rule.replace("\\", ""), "", status


def slack(message, _):
    """https://docs.slack.dev/messaging/sending-messages-using-incoming-webhooks"""
    demand(isinstance(message.get("text"), str) and message["text"], "no_text")
    demand(len(message["text"]) <= 40_000, "msg_too_long")
    demand(not re.search("<(?![!@#]|http)", message["text"]), "invalid_payload")
    return in_text(message["text"])


def teams(message, size):
    """https://learn.microsoft.com/microsoftteams/platform/webhooks-and-connectors/how-to/connectors-using"""
    demand(size <= 28 << 10, "Webhook message delivery failed with error: Microsoft Teams endpoint returned HTTP error 413")
    demand(message.get("type") == "message" and len(message["attachments"]) == 1, "no message with an attachment")
    (attachment,) = message["attachments"]
    demand(attachment["contentType"] == "application/vnd.microsoft.card.adaptive", "no adaptive card")
    card = attachment["content"]
    demand(card["type"] == "AdaptiveCard" and card["version"] in ("1.2", "1.3", "1.4", "1.5"), "no card that Teams shows")
    for block in card["body"]:
        demand(block["type"] == "TextBlock" and isinstance(block["text"], str), "no text block")
        demand(block.get("weight", "default") in ("default", "lighter", "bolder"), "no such weight")
    return in_text(card["body"][1]["text"])


def pager_duty(event, size):
    """https://developer.pagerduty.com/docs/send-alert-event"""
    demand(size <= 512 << 10, "too large")
    demand(event.get("routing_key") == ROUTING_KEY, "'routing_key' is missing or invalid")
    action, key = event.get("event_action"), event.get("dedup_key")
    demand(action in ("trigger", "acknowledge", "resolve"), "'event_action' is missing or invalid")
    demand(isinstance(key, str) and 0 < len(key) <= 255, "'dedup_key' is missing or too long")
    payload = event.get("payload", {})
    if action == "trigger":
        for name in ("summary", "source", "severity"):
            demand(isinstance(payload.get(name), str) and payload[name], f"'payload.{name}' is missing or blank")
        demand(len(payload["summary"]) <= 1024, "'payload.summary' is too long")
        demand(payload["severity"] in ("critical", "error", "warning", "info"), "'payload.severity' is invalid")
        demand(is_time(payload.get("timestamp", "2026-01-01T00:00:00Z")), "'payload.timestamp' is invalid")
    return [(payload["class"], key, {"trigger": "firing", "resolve": "resolved"}[action])]


# When Alertmanager takes an alert for ended that it is not told of again.
ENDS = {}


def alertmanager(alerts, _):
    """https://github.com/prometheus/alertmanager/blob/main/api/v2/openapi.yaml"""
    demand(isinstance(alerts, list), "no list")
    for alert in alerts:
        labels = alert["labels"]
        demand(any(labels.values()) and all(isinstance(value, str) for value in labels.values()), "no labels")
        demand(all(re.fullmatch("[a-zA-Z_][a-zA-Z0-9_]*", name) for name in [*labels, *alert["annotations"]]), "invalid label name")
        demand(is_time(alert["startsAt"]) and is_time(alert["endsAt"]), "no time")
        begin, end = (datetime.datetime.fromisoformat(alert[name]) for name in ("startsAt", "endsAt"))
        demand(begin <= end, "start time must be before end time")
        now = datetime.datetime.now(datetime.UTC)
        is_over, known = end <= now, (*labels.values(), alert["startsAt"])
        demand(ENDS.get(known, now) >= now, "it was taken for ended, and told again")
        ENDS[known] = max(end, now) + datetime.timedelta(days=is_over)
        yield labels["alertname"], f"{labels['subject']} {alert['startsAt']}", "resolved" if is_over else "firing"


# By path: what takes a message, and what it answers then.
SERVICES = {
    "slack": (slack, 200, "ok"),
    "teams": (teams, 202, ""),
    "pagerduty": (pager_duty, 202, '{"status":"success","message":"Event processed"}'),
    "alertmanager": (alertmanager, 200, ""),
}


def own(messages):
    """How often each status of each alert was told, by rule. The key of an alert stays the same from begin to end."""
    told = collections.defaultdict(lambda: collections.defaultdict(list))
    for message in {message["id"]: message for message in messages}.values():
        for alert in message["alerts"]:
            if alert["rule"] != "test":
                told[alert["rule"]][alert["key"]].append(alert["status"])
    return told


def delays(messages, rule):
    """After how many seconds a message was there that an alert of this rule had begun."""
    for message in messages:
        for alert in message["alerts"]:
            if (alert["rule"], alert["status"]) == (rule, "firing"):
                yield message["arrived"] - datetime.datetime.fromisoformat(alert["since"]).timestamp()


def commands(path):
    """The messages that a program has written there."""
    try:
        with open(path) as file:
            return [json.loads(line) for line in file if line.endswith("\n")]
    except FileNotFoundError:
        return []


class Web(http.server.BaseHTTPRequestHandler):
    """Our own form at /alerts, and each service at its path. A service has too much to do when the first alert comes."""

    def do_POST(self):
        receivers, name = self.server.receivers, self.path.strip("/")
        body = self.rfile.read(int(self.headers["content-length"]))
        message = json.loads(body)
        if name == "alerts":
            receivers.got.append(message | {"arrived": time.time()})
            return self.answer(200, "")
        take, status, text = SERVICES[name]
        try:
            demand(self.headers["content-type"] == "application/json", "no JSON")
            told = [alert for alert in take(message, len(body)) if alert[0] != "test"]
        except (Refused, KeyError, TypeError, ValueError) as error:
            receivers.wrong.append(f"{name}: {error!r} in {body.decode()}")
            return self.answer(400, str(error))
        now = time.monotonic()
        if told and now < receivers.busy.setdefault(name, now + PAUSE):
            if name in receivers.limited:
                receivers.wrong.append(f"{name}: it was told to come back after {PAUSE} s, and came earlier")
            receivers.limited.add(name)
            return self.answer(429, "rate_limited", {"retry-after": str(PAUSE)})
        receivers.services[name] += told
        return self.answer(status, text)

    def answer(self, status, text, headers=()):
        self.send_response(status)
        for header, value in {**dict(headers), "content-length": str(len(text))}.items():
            self.send_header(header, value)
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_):
        pass


class Mail(socketserver.StreamRequestHandler):
    """A mail server with TLS from the begin or from STARTTLS on, which takes mail from who logs in as it likes."""

    def say(self, line):
        self.wfile.write(line.encode() + b"\r\n")
        self.wfile.flush()

    def hear(self):
        return self.rfile.readline().decode().strip()

    def secure(self):
        stream = self.server.receivers.tls().wrap_socket(self.connection, server_side=True)
        self.rfile, self.wfile = stream.makefile("rb"), stream.makefile("wb")

    def log_in(self, line):
        """Whether who logs in knows the password."""
        way, _, first = line[len("AUTH "):].partition(" ")
        if way != self.server.way:
            return False
        if way == "PLAIN":
            return base64.b64decode(first).split(b"\0") == [b"", b"cluster", PASSWORD.encode()]
        said = [base64.b64decode(first).decode()] if first else []
        for question in ("Username:", "Password:")[len(said):]:
            self.say("334 " + base64.b64encode(question.encode()).decode())
            said.append(base64.b64decode(self.hear()).decode())
        return said == ["cluster", PASSWORD]

    def handle(self):
        is_secure, is_known = self.server.is_secure, False
        if is_secure:
            self.secure()
        self.say("220 localhost ESMTP")
        while line := self.hear():
            verb = line.partition(" ")[0].upper()
            if verb == "EHLO":
                self.say("250-localhost\r\n250 " + (f"AUTH {self.server.way}" if is_secure else "STARTTLS"))
            elif verb == "STARTTLS" and not is_secure:
                self.say("220 go ahead")
                self.secure()
                is_secure = True
            elif verb == "AUTH" and is_secure:
                is_known = self.log_in(line)
                self.say("235 welcome" if is_known else "535 wrong user or password")
            elif verb == "QUIT":
                return self.say("221 bye")
            elif not is_known:
                self.say("530 authentication required")
            elif line.startswith(f"RCPT TO:<{UNKNOWN}>"):
                self.say("550 no such user")
            elif verb == "DATA":
                self.say("354 go ahead")
                text = ""
                while (line := self.rfile.readline().decode()) != ".\r\n":
                    text += line
                self.server.mails.append(text)
                self.say("250 queued")
            else:
                self.say("250 good")


class Gone:
    """A server whose clients may be killed at any time."""

    def handle_error(self, request, client_address):
        if not isinstance(sys.exc_info()[1], OSError):
            super().handle_error(request, client_address)


class WebServer(Gone, http.server.ThreadingHTTPServer):
    pass


class MailServer(Gone, socketserver.ThreadingTCPServer):
    daemon_threads = True


class Receivers:
    def __init__(self, directory):
        self.directory, self.web, self.got, self.wrong = directory, None, [], []
        self.busy, self.limited, self.services = {}, set(), collections.defaultdict(list)
        self.port = free_port()
        self.mail = {name: self.mail_server(*kind) for name, kind in {"mail": (False, "LOGIN"), "post": (True, "PLAIN")}.items()}
        self.open()

    def tls(self):
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(f"{self.directory}/host.pem", f"{self.directory}/host.key")
        return context

    def mail_server(self, is_secure, way):
        mail = MailServer(("127.0.0.1", free_port()), Mail)
        mail.receivers, mail.is_secure, mail.way, mail.mails = self, is_secure, way, []
        threading.Thread(target=mail.serve_forever, daemon=True).start()
        return mail

    def open(self):
        self.web = WebServer(("127.0.0.1", self.port), Web)
        self.web.receivers = self
        self.web.socket = self.tls().wrap_socket(self.web.socket, server_side=True, do_handshake_on_connect=False)
        threading.Thread(target=self.web.serve_forever, daemon=True).start()

    def close(self):
        self.web.shutdown()
        self.web.server_close()

    def settings(self):
        def secret(name, text):
            with open(f"{self.directory}/{name}", "w") as file:
                file.write(text + "\n")
            return {"$secret": {"file": f"{self.directory}/{name}"}}

        def mail(name, tls):
            address = f"localhost:{self.mail[name].server_address[1]}"
            return {"email": {"server": address, "tls": tls, "authorities": authorities, "from": "cluster@example.com", "user": "cluster",
                              "password": secret("password", PASSWORD), "to": ["ops@example.com", "night@example.com"]}}

        def webhook(path, **more):
            return {"webhook": {"url": f"https://localhost:{self.port}/{path}", "authorities": authorities, **more}}

        authorities = f"{self.directory}/ca.pem"
        services = {name: webhook(name, shape=name) for name in SERVICES}
        services["pagerduty"]["webhook"]["key"] = secret("routing-key", ROUTING_KEY)
        program = {"command": ["/usr/bin/tee", "-a", f"{self.directory}/commands"]}
        return {"web": webhook("alerts"), "mail": mail("mail", "starttls"), "post": mail("post", "always"), "program": program, **services}

    def told(self):
        return own(self.got)

    def check(self):
        """Whether all were told the same as the web server. What a leader sends and does not write down, as it dies, the next one sends again."""
        def of(told):
            return sorted((rule, *statuses) for rule, keys in told.items() for statuses in keys.values())

        own_form, wrong = of(self.told()), list(self.wrong)
        known = {(rule, status) for rule, *statuses in own_form for status in statuses}
        for name in SERVICES:
            keys = collections.defaultdict(lambda: collections.defaultdict(dict))
            for rule, key, status in self.services[name]:
                keys[rule][key][status] = None
            # A text names no keys.
            is_same = of(keys) == own_form if name in ("pagerduty", "alertmanager") else {alert[::2] for alert in self.services[name]} == known
            wrong += [] if is_same else [f"{name} was told {self.services[name]}, and the web server {own_form}"]
            wrong += [] if name in self.limited else [f"{name} was never too busy"]
        program = of(own(commands(f"{self.directory}/commands")))
        wrong += [] if program == own_form else [f"the program was told {program}, and the web server {own_form}"]
        return wrong + [f"{name} has no mail" for name, mail in self.mail.items() if len(mail.mails) < 2]
