"""What it costs that two mounts with cache=full work together, in counts that do not depend on the machine's speed."""

import itertools
import os

from budgets import counts, is_warm, spent, total
from outages import zabfs
from scenario import expect, main, wait_until
from terms import returns_without

ROUNDS = 200


def misses(directory):
    return total(directory, "cache_misses_total")


def a_change_costs_a_reader_one_recall(a, b, command):
    (b / "src").mkdir()
    paths = [b / "src" / str(number) for number in range(ROUNDS)]
    for path in paths:
        path.touch()
    wait_until("the kernel caches the path", lambda: is_warm(b))
    before, missed = counts(b, command), misses(b)
    for number in range(10):
        (a / f"result-{number}").write_bytes(b"x")
        for path in paths:
            path.stat()
    cost, missed = spent(before, counts(b, command)), misses(b) - missed
    print("stat below a busy directory", cost, missed)
    assert cost.recalls <= 20 and missed <= 4 * ROUNDS, (cost, missed)


def a_replaced_file_is_cached_between_its_changes(a, b, _command):
    missed = misses(b)
    for number in range(10):
        (a / "new").write_text(str(number))
        (a / "new").rename(a / "f")
        expect({(b / "f").read_text() for _ in range(ROUNDS)}, {str(number)}, "what was read")
    missed = misses(b) - missed
    print("reads of a replaced file", missed)
    assert missed <= 3 * ROUNDS, missed


def settles_within(directory, command, step, **most):
    """Repeats rounds of `step` until they cost no more than `most` each: the first leases are refused, and pauses follow."""
    numbers = itertools.count()

    def fits():
        before = counts(directory, command)
        for number in itertools.islice(numbers, ROUNDS):
            step(number)
        cost = spent(before, counts(directory, command))
        print(step.__name__, cost)
        return all(getattr(cost, name) <= each * ROUNDS for name, each in most.items())

    wait_until(f"{step.__name__} costs at most {most}", fits)


def a_small_file_costs_one_commit(a, b, command):
    for body in (b"x" * 100, b"y" * 100_000):

        def create_in_turn(number, body=body):
            ((a, b)[number % 2] / f"{len(body)}-{number}").write_bytes(body)

        settles_within(a, command, create_in_turn, commits=1.3)
        expect({path.read_bytes() for path in b.glob(f"{len(body)}-*")}, {body}, "the files")


def a_file_is_handed_over_in_three_commits(a, b, command):
    def hand_over(number):
        body = b"%10d" % number * 10_000
        (a / "new").write_bytes(body)
        (a / "new").rename(a / str(number))
        expect((b / str(number)).read_bytes(), body, "the published file")
        (b / str(number)).unlink()

    # The leader adds up to one and a half for deleting each chunk.
    settles_within(a, command, hand_over, commits=4.6, recalls=0.3)


def statfs_asks_nobody_until_there_is_a_quota(a, _b, command, servers):
    (a / "below").mkdir()

    def is_cached():
        os.statvfs(a / "below")
        return returns_without(servers, lambda: [os.statvfs(a / "below") for _ in range(5)])

    wait_until("statfs is answered without the metadata servers", is_cached)
    os.statvfs(a / "below")
    zabfs(command, "quota", "set", f"/{a.name}", "--inodes", "100").check_returncode()
    expect(os.statvfs(a / "below").f_files, 100, "the inodes that df shows")


if __name__ == "__main__":
    main(globals())
