"""The web UI in Chromium. `running_browser` (one per module) and `open_ui` are the bodies of the fixtures `browser` and `ui`.

`--param screenshots=DIRECTORY` saves each captured step on a desktop and on a phone.
"""

from browser import Browser
from harness.checks import until

TIMEOUT_S = 90
EDITOR = "document.getElementById('script')"
SCREENS = {"phone": (390, 800, True), "desktop": (1280, 800, False)}


class WebUi(Browser):
    def __init__(self, directory, screenshots):
        super().__init__(directory)
        self.screenshots = screenshots

    def visit(self, route):
        self.js("document.getElementById('notices').replaceChildren()")
        self.js("location.hash = arguments[0]", f"#/{route}")

    def see(self, *patterns):
        super().see(*patterns, seconds=TIMEOUT_S)

    def click(self, name, within=""):
        super().click(name, within, TIMEOUT_S)

    def set_script(self, script):
        until("the editor", lambda: self.js(EDITOR))
        self.js(f"Object.assign({EDITOR}, {{ value: arguments[0] }}).dispatchEvent(new Event('input'))", script)

    def edit(self, old, new):
        script = until("the job's script", lambda: self.js(f"{EDITOR}?.value"))
        assert old in script
        self.set_script(script.replace(old, new))

    def execute(self, script, *patterns):
        self.set_script(script)
        self.click("Run")
        self.see(*patterns)

    def wait_for_script(self):
        until("the script ends", lambda: self.find("//button[.='Run' and not(@disabled)]"), TIMEOUT_S)

    def select_dialect(self, name):
        self.write("//select[@id='dialect']", name)

    def capture(self, name):
        """Saves the screenshots, if they are wanted, and checks that the page fits each screen."""
        if not self.screenshots:
            return
        for screen, (width, height, is_dark) in SCREENS.items():
            self.device(width, height, is_dark)
            self.run("scrollTo(0, 0); dispatchEvent(new Event('changed')); setTimeout(arguments[0], 700)")
            self.picture(f"{self.screenshots}/{name}-{screen}.png")
            assert self.js("document.documentElement.scrollWidth") <= width, name


def running_browser(module_directory, parameters):
    with WebUi(module_directory, parameters(screenshots="").screenshots) as started:
        started.device(*SCREENS["desktop"])
        yield started


def open_ui(browser, cluster):
    """The SQL editor of `jm0`. Afterwards, the test fails if the page has logged an error."""
    browser.open(f"http://127.0.0.1:{cluster.rest['jm0']}/#/sql")
    browser.see("Connectors")
    yield browser
    # The browser logs each rejected request.
    assert [message for message in browser.complaints() if "Failed to load resource" not in message] == []
    # Leaving the page saves the draft, which the next test must not find.
    browser.js("addEventListener('pagehide', () => (sessionStorage.clear(), localStorage.clear()))")
    browser.open("about:blank")
