-- The steps of a job, with about the commands and the libraries that a queue such as BullMQ uses.

local ids, wait, active, delayed, marker, meta, events = unpack(KEYS)
local step, worker, now = ARGV[1], ARGV[2], tonumber(ARGV[3])
local call = redis.call

local function announce(id, event)
  local events_max = call("HGET", meta, "events-max") or 1000
  call("XADD", events, "MAXLEN", "~", events_max, "*", "event", event, "jobId", id)
end

local function is_paused()
  return call("HMGET", meta, "paused", "concurrency")[1]
end

if step == "add" then
  local options = cmsgpack.unpack(cmsgpack.pack({ attempts = 3, removeOnComplete = true }))
  local id = call("INCR", ids)
  call("HMSET", "queue:" .. id, "name", "job", "data", "{}", "opts", cjson.encode(options), "timestamp", now)
  announce(id, "added")
  call("LPUSH", wait, id)
  if not is_paused() then
    call("ZADD", marker, 0, "0")
  end
  announce(id, "waiting")
  return id
end

if step == "take" then
  call("ZRANGEBYSCORE", delayed, 0, now, "LIMIT", 0, 1000)
  assert(not is_paused())
  local id = call("RPOPLPUSH", wait, active)
  local job = "queue:" .. id
  call("SET", job .. ":lock", worker, "PX", 30000)
  announce(id, "active")
  call("HMSET", job, "processedOn", now)
  call("HINCRBY", job, "attemptsStarted", 1)
  return { call("HGETALL", job), id }
end

local id = call("LINDEX", active, 0)
local job = "queue:" .. id
assert(call("EXISTS", job) == 1 and call("GET", job .. ":lock") == worker)
call("DEL", job .. ":lock")
call("LREM", active, -1, id)
call("HINCRBY", job, "attemptsMade", 1)
if cjson.decode(call("HGET", job, "opts")).removeOnComplete then
  call("DEL", job, job .. ":logs", job .. ":dependencies")
end
announce(id, "completed")
return call("LLEN", wait)
