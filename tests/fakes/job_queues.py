"""Scripts that move due jobs with the same commands as two job queues, and jobs for them."""

import random

MOVE_DUE_JOBS = """
local due = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', ARGV[1], 'LIMIT', 0, ARGV[2])
if #due > 0 then redis.call('ZREMRANGEBYRANK', KEYS[1], 0, #due - 1) end
for first = 1, #due, 100 do
  local last = math.min(first + 99, #due)
  redis.call('RPUSH', KEYS[2], unpack(due, first, last))
  for _ = first, last do redis.call('RPUSH', KEYS[3], 1) end
end
return due
"""
"""Like Laravel's. Its keys are the schedule, the queue and a list of notifications, and its
arguments the time and `migration_batch_size`."""

TAKE_DUE_JOBS = """
local due = redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', ARGV[1])
local removed = redis.call('ZREMRANGEBYSCORE', KEYS[1], '-inf', ARGV[1])
return removed == #due and due
"""
"""Like Huey's. Its key is the schedule, and its argument the time."""


def jobs(count: int, size_bytes: int = 770) -> list[str]:
    """Return `count` different jobs, in the order of a sorted set."""
    rng = random.Random(count)
    return sorted(rng.randbytes(size_bytes // 2).hex() for _ in range(count))
