"""Stops a node and cuts off a region, while users visit sites in both regions."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import requests
from sites import Visitor, eventually

WINDOW_S = 2  # of the limits of the sites


@pytest.fixture
def experiment(regions):
    if len(regions) < 2:
        pytest.skip("needs a cluster with two regions")

    def begin(wanted):
        # Only another node can stop a node.
        url = f"{regions['us'][0]['url']}/v1/cluster/experiment"
        requests.put(url, json=wanted, timeout=30).raise_for_status()

    yield begin
    begin({})


class User:
    """Logs in to a site in one region."""

    def __init__(self, site, elsewhere, name):
        self.site = site
        self.elsewhere = elsewhere  # The same site in the other region
        self.name = name
        self.browser = Visitor(site)
        assert self.browser.reload(f"login/{name}").text == name

    def log_out(self):
        self.browser.copy().reload("logout")

    def name_at(self, site):
        """Whom the site takes the user for. The copy keeps the cookie of the login in any case."""
        return self.browser.copy(site).reload("me").text


class Guest:
    """Asks for more than the limit allows, in both regions in turn."""

    def __init__(self, *sites):
        self.browsers = [Visitor(sites[0])]
        self.browsers.append(self.browsers[0].copy(sites[1]))
        self.allowed_at = time.monotonic()

    def ask(self):
        for browser in self.browsers:
            asked_at = time.monotonic()
            if browser.reload("limited").status_code == 200:
                self.allowed_at = time.monotonic()
            # Two windows, because each region may have begun one.
            denied_s = asked_at - self.allowed_at
            assert denied_s < 2 * WINDOW_S + 1, f"{browser.site} has locked a guest out"


def test_users_stay_logged_in_and_limits_end(experiment, regions, sites):
    guests = [Guest(*(region[site] for region in sites)) for site in ["flask", "express"]]
    users, former_users = [], []
    eu, us = sites  # The home region is eu.

    def log_in_two_users(site, elsewhere):
        for group in [users, former_users]:
            group.append(User(site, elsewhere, f"user-{len(users) + len(former_users)}"))

    background = ThreadPoolExecutor(1)  # The sites are visited while a fault begins.
    for fault in [
        {},
        {"stopped": [regions["eu"][0]["name"]]},
        {"partitioned": ["us"]},
        {},
    ]:
        print("Experiment:", fault)
        # Django creates a session with `SET NX`, which needs the home region. The users of an
        # isolated region therefore log in before the fault, and one logs out during it.
        isolated_site = us["django"] if "partitioned" in fault else None
        if isolated_site:
            log_in_two_users(isolated_site, eu["django"])
            leaving = former_users[-1]
        change = background.submit(experiment, fault)
        for here, there in [(eu, us), (us, eu)]:
            for site in ["django", "express"]:
                if here[site] != isolated_site:
                    log_in_two_users(here[site], there[site])
                    former_users[-1].log_out()
        end = time.monotonic() + WINDOW_S
        while time.monotonic() < end:
            for user in users:
                assert user.name_at(user.site) == user.name
            for guest in guests:
                guest.ask()
            time.sleep(0.1)  # Other tests need the CPU.
        change.result()
        if isolated_site:
            login = Visitor(isolated_site).get("login/rejected")
            assert login.status_code == 500
            assert "NOREPLICAS" in login.text
            assert leaving.name_at(isolated_site) == leaving.name
            leaving.log_out()
        for user in former_users:
            assert user.name_at(user.site) == "nobody"

    for user in users:
        eventually(lambda user=user: user.name_at(user.elsewhere) == user.name)
    for user in former_users:
        eventually(lambda user=user: user.name_at(user.elsewhere) == "nobody")
