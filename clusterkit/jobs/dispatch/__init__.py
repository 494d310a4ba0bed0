"""Decides which worker is offered which job, and recovers lost ones. Read `dispatcher` first."""
