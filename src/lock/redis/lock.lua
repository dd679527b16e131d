-- Reads or changes the lock KEYS[1]. ARGV[1] is the operation. It changes a lock only if the value begins with
-- ARGV[2]. A lock of fencegate has the value
-- fencegate:<owner>:<request><attempt><database>:<ttl in ms>:<label>.
local operation, beginning = ARGV[1], ARGV[2]
local value = redis.pcall('get', KEYS[1])
if type(value) == 'table' then
    value = '' -- an error: another program's lock is a key of another type
end
local function begins_with(text)
    return value and string.sub(value, 1, #text) == text
end
local matches = begins_with(beginning)

-- ARGV: the new value, its TTL in ms, the beginning of this request's values, and its value without an
-- attempt. Returns 1 if the lock was acquired, or 0 and the remaining time of the present one in ms (-1
-- without expiry). The third number is how long the server has kept its data, in ms: the time since it set
-- KEYS[2], which only Redlock names.
if operation == 'acquire' then
    local age = 0
    if KEYS[2] then
        local time = redis.call('time')
        local now = time[1] * 1000 + math.floor(time[2] / 1000)
        redis.call('set', KEYS[2], now, 'nx')
        age = math.max(0, now - redis.call('get', KEYS[2]))
    end
    if value and not matches then
        return {0, redis.call('pttl', KEYS[1]), age}
    end
    -- Another request may have handed the lock to its caller. Then undoing this attempt must not release it.
    local is_shared = value and (value == ARGV[6] or not begins_with(ARGV[5]))
    redis.call('set', KEYS[1], is_shared and ARGV[6] or ARGV[3], 'px', ARGV[4])
    return {1, 0, age}
end

-- Returns the TTL in ms, or nothing if the lock is over.
if operation == 'renew' then
    local ttl = matches and string.match(value, '^fencegate:%x+:%x+:(%d+):')
    if ttl then
        redis.call('pexpire', KEYS[1], ttl)
    end
    return ttl
end

-- Returns 1 if the lock was released, 0 if another one is held, nothing if there is none. Without the right to
-- publish, waiters find out by polling. 'undo' wakes no waiter.
if operation == 'release' or operation == 'undo' then
    if matches then
        redis.call('del', KEYS[1])
        if operation == 'release' then
            redis.pcall('publish', KEYS[1], '')
        end
    end
    return value and (matches and 1 or 0)
end

-- Returns the value, if there is a lock, and its remaining time in ms.
if operation == 'status' then
    return {value, redis.call('pttl', KEYS[1])}
end
