"""Chromium, used as a person uses it: by the WebDriver protocol, through Debian's chromedriver."""
import base64
import json
import os
import re
import subprocess
import time
import urllib.error
import urllib.request

ELEMENT = "element-6066-11e4-a52e-4f735466cecf"
FLAGS = ["--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update",
         "--disable-sync"]
MAX_TYPED_CHARACTERS = 20

# One atomic script, because the page may be re-rendered at any time.
VISIBLE = """((xpath) => {
  const found = document.evaluate(xpath, document, null, XPathResult.ORDERED_NODE_SNAPSHOT_TYPE, null);
  return Array.from({ length: found.snapshotLength }, (_, at) => found.snapshotItem(at)).filter((one) => one.checkVisibility({ visibilityProperty: true }));
})"""


class Browser:
    def __init__(self, directory):
        # The driver chooses a free port, and prints it.
        with open(f"{directory}/chromedriver", "w") as out:
            self.driver = subprocess.Popen(["chromedriver", "--port=0"], stdout=out, stderr=subprocess.STDOUT, cwd=directory)
        self.session, self.port = "", self.wait("chromedriver", lambda: self.read_port(f"{directory}/chromedriver"))
        # Chromium does not start as root otherwise.
        flags = FLAGS + [f"--user-data-dir={directory}/chromium"] + (["--no-sandbox"] if os.geteuid() == 0 else [])
        wanted = {"browserName": "chrome", "goog:chromeOptions": {"args": flags}, "goog:loggingPrefs": {"browser": "ALL"}}
        made = self.call("POST", "", {"capabilities": {"alwaysMatch": wanted}})
        self.session = "/" + made["sessionId"]

    def __enter__(self):
        return self

    def __exit__(self, *_):
        try:
            self.call("DELETE", "")
        finally:
            self.driver.terminate()
            self.driver.wait(20)

    @staticmethod
    def read_port(path):
        with open(path) as out:
            found = re.search(r"started successfully on port (\d+)", out.read())
        return found and found.group(1)

    def call(self, method, path, body=None):
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://127.0.0.1:{self.port}/session{self.session}{path}", data, {"content-type": "application/json"},
                                         method=method)
        try:
            with urllib.request.urlopen(request, timeout=60) as answer:
                return json.load(answer)["value"]
        except urllib.error.HTTPError as error:
            value = json.load(error)["value"]
            raise RuntimeError(f"{value['error']}: {value['message']}") from None

    @staticmethod
    def wait(what, look, seconds=20):
        """Waits until something is there, and returns it."""
        end = time.monotonic() + seconds
        while True:
            found = look()
            if found:
                return found
            if time.monotonic() > end:
                raise RuntimeError(f"not within {seconds} s: {what}")
            time.sleep(0.2)

    def run(self, script, *arguments):
        return self.call("POST", "/execute/async", {"script": script, "args": list(arguments)})

    def js(self, expression, *arguments):
        return self.call("POST", "/execute/sync", {"script": "return " + expression, "args": list(arguments)})

    def open(self, address):
        self.call("POST", "/url", {"url": address})

    def find(self, xpath):
        """The elements that can be seen."""
        return self.js(f"{VISIBLE}(arguments[0])", xpath)

    def click(self, name, within="", seconds=20):
        """Clicks a button, a link or a summary by its text."""
        parts = " or ".join(f"self::{tag}" for tag in ("button", "a", "summary", "label"))
        xpath = f"{within}//*[({parts}) and normalize-space()='{name}']"

        def try_it():
            for element in self.find(xpath)[-1:]:
                try:
                    # The page's heading stays above what is scrolled, and would get the click.
                    self.js("arguments[0].scrollIntoView({ block: 'center' })", element)
                    self.call("POST", f"/element/{element[ELEMENT]}/click", {})
                    return True
                except RuntimeError as error:
                    # The element was re-rendered in the meantime.
                    if "stale" not in str(error) and "not interactable" not in str(error):
                        raise
            return False
        self.wait(f"`{name}` to click", try_it, seconds)

    def write(self, xpath, text):
        """Replaces what is in a field."""
        element = self.wait(xpath, lambda: self.find(xpath))[-1]
        # Each keystroke renders a frame, so only the end of a long text is typed.
        self.js("arguments[0].value = arguments[1]", element, text[:-MAX_TYPED_CHARACTERS])
        self.call("POST", f"/element/{element[ELEMENT]}/value", {"text": text[-MAX_TYPED_CHARACTERS:]})

    def keys(self, *keys):
        """Presses keys one after the other, wherever the focus is."""
        actions = [{"type": kind, "value": key} for key in keys for kind in ("keyDown", "keyUp")]
        self.call("POST", "/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": actions}]})

    def text(self):
        return self.js("document.body.innerText")

    def see(self, *patterns, seconds=20):
        """Waits until the page shows all of this."""
        def missing():
            shown = self.text()
            return [pattern for pattern in patterns if not re.search(pattern, shown)]
        try:
            self.wait("", lambda: not missing(), seconds)
        except RuntimeError:
            raise RuntimeError(f"{self.js('location.href')} does not show {missing()}, but:\n{self.text()}") from None

    def device(self, width, height, is_dark):
        """Shows the page as on a screen of this size."""
        mobile = width < 600
        self.cdp("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=mobile)
        self.cdp("Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": "dark" if is_dark else "light"}])

    def cdp(self, command, **parameters):
        return self.call("POST", "/goog/cdp/execute", {"cmd": command, "params": parameters})

    def picture(self, path):
        """The whole page as a PNG."""
        shot = self.cdp("Page.captureScreenshot", captureBeyondViewport=True)
        with open(path, "wb") as file:
            file.write(base64.b64decode(shot["data"]))

    def complaints(self):
        """What the browser has noted of errors."""
        return [entry["message"] for entry in self.call("POST", "/se/log", {"type": "browser"}) if entry["level"] == "SEVERE"]
