"""The report of ``clusterkit status`` and of the dashboard.

Each member fills the rows that `report` lists, and `health` collects and merges the reports of all members.
"""
