"""Collects the cases of a contract, and combines them with tables, databases and APIs."""

import pytest

DATABASES = ("sqlite", "postgres", "mariadb")


def _param(case, table, database, api):
    """``make test`` runs the full tables on SQLite, and the clicks that have statements of their own.

    It leaves the async API to CI.
    """
    if database == "postgres":
        is_essential = case.__name__ == "committed_and_failed_clicks"
    else:
        is_essential = database == "sqlite" and not table.only_cases
    marks = pytest.mark.essential if is_essential and api != "async" else ()
    return pytest.param(case, table, database, api, marks=marks)


def _parametrize(params):
    return pytest.mark.parametrize(
        ("case", "table", "vendor", "api"), params, ids=lambda each: getattr(each, "name", None)
    )


class Contract:
    def __init__(self, checker, tables):
        self._checker = checker
        self.tables = tables
        self._cases = {}

    def case(self, *operations):
        """Register a case that states what these public operations do. It must call each one."""

        def register(case):
            self._cases[case] = {*operations}
            return case

        return register

    def missing_from(self, cache_class):
        """Return the public operations of a class that no case states."""
        public = {name for name in dir(cache_class) if not name.startswith("_")}
        operations = {name for name in public if callable(getattr(cache_class, name))}
        return operations.difference(*self._cases.values())

    def cases_of(self, table):
        only = table.only_cases
        return [case for case in self._cases if not only or case.__name__ in only]

    def run(self, case, site):
        check = self._checker(site)
        case(check)
        uncalled = self._cases[case] - site.called
        assert not uncalled, f"{case.__name__} never calls {uncalled}"
        check.finish()

    def parametrize(self, *apis):
        """Run each case on each table.

        To save time, the APIs take turns, and MariaDB runs each case on half of the tables.
        """
        params = [
            _param(case, table, database, apis[(i + j + k) % len(apis)])
            for i, case in enumerate(self._cases)
            for j, table in enumerate(self.tables)
            if case in self.cases_of(table)
            for k, database in enumerate(DATABASES)
            if database != "mariadb" or (i + 2 * j // len(self.tables)) % 2 == 0
        ]
        return _parametrize(params)

    def parametrize_once(self, *apis):
        """Run each case once. The tables, the databases and the APIs take turns."""
        params = []
        for i, case in enumerate(self._cases):
            tables = [table for table in self.tables if case in self.cases_of(table)]
            api = apis[(i + i // len(DATABASES)) % len(apis)]
            params.append((case, tables[i % len(tables)], DATABASES[i % len(DATABASES)], api))
        return _parametrize(params)
