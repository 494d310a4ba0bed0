import os
import sys

from django.core.management import execute_from_command_line

os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
if __name__ == "__main__":  # the workers of `test --parallel` import this file
    execute_from_command_line(sys.argv)
