-- Feeds a backlog of delayed jobs to a scheduler in batches: see docs/operations/backlogs.md.
--
-- Moves the oldest jobs from the sorted set KEYS[1] to the scheduler's sorted set KEYS[2], unless
-- ARGV[1] earlier jobs are still waiting there. Returns the number of jobs left in KEYS[1].
local held, schedule, waiting_max = KEYS[1], KEYS[2], tonumber(ARGV[1])

local next_score = redis.call('ZRANGE', held, 0, 0, 'WITHSCORES')[2]
if next_score and redis.call('ZCOUNT', schedule, '-inf', next_score) < waiting_max then
  local batch = redis.call('ZRANGE', held, 0, 999, 'WITHSCORES')
  for at = 1, #batch, 2 do
    redis.call('ZADD', schedule, batch[at + 1], batch[at])
  end
  -- An error doesn't undo a script's earlier writes, so the jobs are removed last.
  redis.call('ZREMRANGEBYRANK', held, 0, #batch / 2 - 1)
end
return redis.call('ZCARD', held)
