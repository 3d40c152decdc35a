"""The Lua script that the Redis adapter uses to read and write a namespace.

A namespace is one sorted set in which every score is 0, so its members are ordered by their bytes. Each document is a
member of the form ``KEY ID+VALUE``. A space sorts before every character that is valid in a key, so both a key lookup
and a prefix scan are range queries. Because there is only one Redis key, eviction and resharding affect either the
whole namespace or none of it.

The member ``#epoch`` records the epoch, its start time, the server on which it was last used, the time of the last
write, and the time of the last write before the epoch started.

``ARGV[1]`` is ``*`` without Sentinel. With Sentinel, it is the configuration epoch, which increases with each failover,
followed by the replication topology that the client has verified. ``ARGV[2]`` is the operation:

- ``many``: each remaining argument is a read, ``KEY``, or a swap, ``KEY VERSION WAKE ID+VALUE``.
- ``scan``: the remaining arguments are the lower bound, the upper bound and the page size.
- ``describe``: returns the start time of the epoch, and the time of the last surviving write, or 0.
- ``settings``: returns the sections of ``INFO`` from which the warnings are derived.

The reply is a single string, because that is the fastest type for the client to parse. Its parts are separated by NUL
bytes, and the first part is ``EPOCH SECONDS MICROSECONDS``.
"""

from __future__ import annotations

import hashlib
from typing import Final

SCRIPT: Final = rb"""
local set, operation = KEYS[1], ARGV[2]
if not set then return end
local replication = redis.call('INFO', 'replication')
if not string.find(replication, 'role:master', 1, true) then
    return redis.error_reply('READONLY this server is a replica')
end
local replid = string.match(replication, 'master_replid:(%x+)')
if not replid then return redis.error_reply('ERR this server reports no replication id') end

local failovers = 0
if ARGV[1] ~= '*' then
    local count, confirmed = string.match(ARGV[1], '(%d+) (.*)')
    local topology = replid
    for host, port in string.gmatch(replication, 'ip=([^,]*),port=(%d+)') do
        topology = topology .. ' ' .. host .. ':' .. port
    end
    if topology ~= confirmed then return redis.error_reply('UNCONFIRMED ' .. topology) end
    failovers = tonumber(count)
end

local function get(key)
    return redis.call('ZRANGEBYLEX', set, '[' .. key .. ' ', '(' .. key .. '!', 'LIMIT', '0', '1')[1]
end

-- Returns an error if the server refuses the write, for example because it is out of memory. Nothing has changed then.
local function replace(old, new)
    local result = new and redis.pcall('ZADD', set, '0', new) or redis.pcall('ZREM', set, old)
    if type(result) == 'table' then return result end
    if old and new and old ~= new then redis.call('ZREM', set, old) end
end

local time = redis.call('TIME')
local mark = get('#epoch')
local epoch, began, last_replid, last_run, last_received, last_failovers, survived, written =
    string.match(mark or '', ' (%S+) (%S+) (%S+) (%S+) (%S+) (%S+) (%S+) (%S+)')
-- Sentinel can fail back to a primary before it has demoted it, which leaves no trace on that server.
local failed_over = epoch and failovers > tonumber(last_failovers)

-- The replication id changes at every restart and promotion. It also changes when the replication backlog is created
-- or freed, which loses nothing. Only a promotion sets master_replid2, but freeing the backlog clears it again, so the
-- bytes that the server has received as a replica are checked too. Redis 6 does not count them.
if replid ~= last_replid or failed_over then
    local server = redis.call('INFO', 'server')
    local run = string.match(server, 'run_id:(%x+)') or replid
    local received = string.match(redis.call('INFO', 'stats'), 'total_net_repl_input_bytes:(%d+)') or 'unknown'
    local promoted = failed_over or not string.find(replication, 'master_replid2:0+%s')
    local intact = run == last_run and not promoted and (received == last_received or received == '0')
    if not intact then
        local now = time[1] + time[2] / 1e6
        -- The uptime is a difference of whole seconds, so this is the latest moment at which the server can have started.
        local started = time[1] - (string.match(server, 'uptime_in_seconds:(%d+)') or 0) + 1
        -- A server that got the data by replication or resharding was running before the previous epoch ended.
        local restarted = epoch and not promoted and received == '0' and started > tonumber(began)
            and string.find(server, '_mode:standalone', 1, true)
        epoch = string.sub(redis.sha1hex(replid .. time[1] .. ' ' .. time[2]), 1, 16)
        began = string.format('%.6f', restarted and math.min(started, now) or now)
        written = written or '0'
        survived = written
    end
    local fields = {'#epoch', epoch, began, replid, run, received, intact and last_failovers or failovers, survived, written}
    local new_mark = table.concat(fields, ' ')
    local refused = replace(mark, new_mark)
    if refused and not intact then return refused end
    if not refused then mark = new_mark end
end

local reply = {epoch .. ' ' .. time[1] .. ' ' .. time[2]}
if operation == 'many' then
    for index = 3, #ARGV do
        local request = ARGV[index]
        local key, version, wake, stored = string.match(request, '^(%S+) (%S*) (%S*) ()')
        key = key or request
        local old = get(key)
        if version == (old and string.sub(old, #key + 2, #key + 17) or '') then
            local refused = replace(old, stored <= #request and key .. ' ' .. string.sub(request, stored))
            if not refused and wake ~= '' then redis.pcall('PUBLISH', set, key .. ' ' .. wake) end
            if not refused and written ~= time[1] then
                written = time[1]
                replace(mark, string.match(mark, '^.* ') .. written)
            end
            reply[index - 1] = refused and '!' .. refused.err or '+'
        else
            reply[index - 1] = '=' .. (old and string.sub(old, #key + 2) or '')
        end
    end
elseif operation == 'scan' then
    for index, member in ipairs(redis.call('ZRANGEBYLEX', set, ARGV[3], ARGV[4], 'LIMIT', '0', ARGV[5])) do
        reply[index + 1] = member
    end
elseif operation == 'describe' then
    reply[2], reply[3] = began, survived
elseif operation == 'settings' then
    reply[2] = replication .. redis.call('INFO', 'memory') .. redis.call('INFO', 'persistence')
        .. redis.call('INFO', 'cluster')
end
return table.concat(reply, '\0')
"""  # noqa: E501
DIGEST: Final = hashlib.sha1(SCRIPT, usedforsecurity=False).hexdigest().encode()
