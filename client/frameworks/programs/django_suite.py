"""Runs Django's `BaseCacheTests` on the backend. The argument is the directory that holds them."""

import itertools
import os
import sys
import unittest

import django
from django.conf import settings
from django.core.cache import caches
from django.core.management import call_command
from django.test import TestCase, override_settings
from faults import lose_leader

# The leader dies before the test with this number, which is not among those that measure time.
LOSS_AT = 10

# The only tests that may be skipped, with the reason.
SKIPPED = dict.fromkeys(
    ["test_cull", "test_zero_cull"], "Coracle evicts nothing, so it ignores MAX_ENTRIES"
)


def define_tests(location):
    # Importable only once Django is set up.
    from cache.tests import BaseCacheTests, caches_setting_for_tests

    backend = {"BACKEND": "coracle_kv.django.Cache", "LOCATION": location}
    numbers = itertools.count(1)

    @override_settings(CACHES=caches_setting_for_tests(**backend))
    class CoracleCacheTests(BaseCacheTests, TestCase):
        def setUp(self):
            if self._testMethodName in SKIPPED:
                self.skipTest(SKIPPED[self._testMethodName])
            if next(numbers) == LOSS_AT:
                lose_leader()

        def tearDown(self):
            # Django's tearDown expects one clear() to delete the keys of every KEY_PREFIX.
            caches["prefix"].clear()
            super().tearDown()

    return unittest.defaultTestLoader.loadTestsFromTestCase(CoracleCacheTests)


def main(directory, location):
    sys.path.append(directory)
    settings.configure(
        ALLOWED_HOSTS=["testserver"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
        INSTALLED_APPS=["cache"],
        USE_TZ=False,
    )
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)
    result = unittest.TextTestRunner(verbosity=2).run(define_tests(location))
    skipped = {test._testMethodName: reason for test, reason in result.skipped}
    if not result.wasSuccessful() or skipped != SKIPPED:
        sys.exit(f"tests failed, or others than {list(SKIPPED)} were skipped: {skipped}")
    reasons = "; ".join(set(skipped.values()))
    print(f"{result.testsRun - len(skipped)} tests passed, {len(skipped)} skipped: {reasons}")


if __name__ == "__main__":
    main(sys.argv[1], os.environ["SEEDS"])
