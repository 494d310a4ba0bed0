"""Django's system check for CLUSTERKIT_ENCRYPTION among its settings, where nothing reads it."""

import subprocess
import sys

CHECKS = """
import os, django
from django.conf import settings
from django.core.checks import run_checks
from django.test import override_settings
from clusterkit import Config
settings.configure(INSTALLED_APPS=["clusterkit.contrib.django"])
django.setup()
passed_on = {"config": Config(encryption="required")}
for wanted, options, variable in [
    ("required", {}, ""), ("required", {}, "preferred"), ("off", {}, ""), ("required", passed_on, ""),
    ("required", {}, "required"),
]:
    os.environ["CLUSTERKIT_ENCRYPTION"] = variable
    with override_settings(CLUSTERKIT_ENCRYPTION=wanted, CLUSTERKIT={"group": "shop", **options}):
        print([message.id for message in run_checks()])
"""


def test_the_setting_gets_a_warning_unless_its_value_is_in_effect():
    printed = subprocess.run([sys.executable, "-c", CHECKS], capture_output=True, text=True, check=True).stdout
    assert printed.split() == ["['clusterkit.W006']"] * 2 + ["[]"] * 3
