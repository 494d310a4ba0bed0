"""What ``clusterkit status`` and the dashboard report.

Each member fills the rows that `report` lists, and `health` collects and merges the reports of all members.
"""
