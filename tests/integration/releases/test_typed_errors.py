"""The previous release reads today's errors as well as its own, and today's code reads that release's."""

import json

from clusterkit.core.kernel.exceptions import pack_exception, unpack_exception
from clusterkit.jobs.running.step_failures import Packer, unpack_failure
from tests.integration.support.store_members import run_release, unpack_previous
from tests.unit.values.error_samples import VALUES, declined

READER = """
import json, sys
from pathlib import Path
from clusterkit.jobs.running.step_failures import Packer, unpack_failure
from clusterkit.kernel.exceptions import pack_exception, unpack_exception
from tests.unit.values.error_samples import VALUES, declined

def shown(error):
    return repr((type(error).__mro__, str(error), error.args, vars(error)))

file, answers = Path(sys.argv[1]), []
for value, forms in zip(VALUES, json.loads(file.read_text()), strict=True):
    error = declined(value, reason=value, code=7)
    own = pack_exception(error), Packer(1 << 20).pack(error)
    for read, new, old in zip((unpack_exception, unpack_failure), forms, own):
        assert shown(read(bytes.fromhex(new))) == shown(read(old)), value
    answers.append([form.hex() for form in own])
file.write_text(json.dumps(answers))
"""


async def test_errors_with_typed_values_cross_between_the_releases(tmp_path):
    errors = [declined(value, reason=value, code=7) for value in VALUES]
    file = tmp_path / "errors.json"
    file.write_text(json.dumps([[pack_exception(one).hex(), Packer(1 << 20).pack(one).hex()] for one in errors]))

    await run_release(unpack_previous(tmp_path), "-c", READER, str(file))

    for error, forms in zip(errors, json.loads(file.read_text()), strict=True):
        for read, form in zip((unpack_exception, unpack_failure), forms, strict=True):
            again = read(bytes.fromhex(form))
            assert (isinstance(again, type(error)), str(again), again.code) == (True, str(error), 7)
