"""The Lua script that the Redis adapter uses to read and write a namespace.

A namespace is one sorted set in which every score is 0, so its members are ordered by their bytes. Each document is a
member of the form ``KEY ID+VALUE``. A space sorts before every character that is valid in a key, so both a key lookup
and a prefix scan are range queries. Because there is only one Redis key, eviction and resharding affect either the
whole namespace or none of it.

A document with a position has ``QUEUE TIME LEVEL`` between its id and its value, enclosed in SOH characters. It also
has an index entry, ``#q QUEUE TIME KEY LEVEL RESERVED``, whose time is padded to 16 digits. A client on a waiting list
is a member ``#w LIST JOINED CLIENT LEVEL``, which is found through ``#c LIST CLIENT JOINED LEVEL``. It is woken on its
own channel. ``RESERVED`` and ``JOINED`` are the server's times in microseconds.

The member ``#epoch`` records the epoch, its start time, the server on which it was last used, the time of the last
write, and the time of the last write before the epoch started.

``ARGV[1]`` is ``*`` without Sentinel. With Sentinel, it is the configuration epoch, which increases with each failover,
followed by the replication topology that the client has verified. ``ARGV[2]`` is the operation:

- ``many``: each remaining argument is a read, ``KEY``, or a swap, ``KEY VERSION WAKE LIST ID+VALUE``.
- ``scan``: the remaining arguments are the lower bound, the upper bound and the page size.
- ``take``: the remaining arguments are the client, ``1`` to delete all expired waiters, and for each request
  ``LIST LEVEL LIMIT WAIT QUEUE LATEST QUEUE LATEST ...``. Each answer is ``COUNT GAP`` followed by the documents.
- ``indexed``: like ``scan``, for index entries, with the highest wanted level as a further argument. Each entry in the
  reply is followed by its document.
- ``sizes``: the remaining arguments are the bounds. Returns ``QUEUE COUNT TIME`` for each queue.
- ``describe``: returns the start time of the epoch, and the time of the last surviving write, or 0.
- ``settings``: returns the sections of ``INFO`` from which the warnings are derived.

The reply is a single string, because that is the fastest type for the client to parse. Its parts are separated by NUL
bytes, and the first part is ``EPOCH SECONDS MICROSECONDS``.
"""

from __future__ import annotations

import hashlib
from typing import Final

from tenure.core.index import RESERVATION_S, WAITING_S, WAKE_AHEAD_S
from tenure.stores.index import LISTING_SKIPS_MAX, TICKS_PER_S
from tenure.stores.store import WAITING_LIST

# The script blocks the server, so ``take`` gives up on a queue after this many entries that are reserved or whose level
# is too high. The workers with a higher level also take the records behind them.
SKIPPED_MAX: Final = 10_000

_CONSTANTS: Final = f"""
local RESERVATION, WAITING, WAKE_AHEAD = {RESERVATION_S * 1e6}, {WAITING_S * 1e6}, {WAKE_AHEAD_S * TICKS_PER_S}
local SKIPPED_MAX, LISTING_SKIPS_MAX, WAITING_LIST = {SKIPPED_MAX}, {LISTING_SKIPS_MAX}, '{WAITING_LIST}'"""

_BODY: Final = r"""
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

local microseconds = time[1] * 1e6 + time[2]

-- Returns the start of a document's index entry and its level, or nothing if it has no position.
local function entry_of(key, document)
    local queue, at, level = string.match(document or '', '^\1(%S+) (%d+) (%d+)', #key + 18)
    if queue then return '#q ' .. queue .. ' ' .. at .. ' ' .. key, level end
end

-- Turns either member of a waiter into the other one, apart from its first word.
local function swapped(member)
    local list, second, third, level = string.match(member, '^%S+ (%S+) (%S+) (%S+) (%S+)')
    return table.concat({'', list, third, second, level}, ' ')
end

local function remove_waiter(member)
    redis.call('ZREM', set, member, '#c' .. swapped(member))
end

local oldest_waiter = string.format(' %.0f', microseconds - WAITING)

local function expire_waiters()
    local from = '[#w '
    while true do
        local first = redis.call('ZRANGEBYLEX', set, from, '(#w!', 'LIMIT', '0', '1')[1]
        if not first then return end
        local prefix = string.match(first, '^#w %S+')
        for _, member in ipairs(redis.call('ZRANGEBYLEX', set, '[' .. first, '(' .. prefix .. oldest_waiter)) do
            remove_waiter(member)
        end
        from = '(' .. prefix .. '!'
    end
end

local function wake_one(list, needed)
    local from, page = '(#w ' .. list .. '!', 4
    while true do
        local members = redis.call('ZREVRANGEBYLEX', set, from, '[#w ' .. list .. oldest_waiter, 'LIMIT', '0', page)
        for _, member in ipairs(members) do
            local client, level = string.match(member, '(%S+) (%d+)$')
            if tonumber(level) >= needed then
                remove_waiter(member)
                -- If nobody receives the message, that client has gone.
                if redis.pcall('PUBLISH', set .. ':' .. client, WAITING_LIST .. ' ' .. list) ~= 0 then return end
            end
        end
        if #members < page then return end
        from, page = '(' .. members[page], page * 2
    end
end

-- Appends the first entries of a queue that are not reserved and whose level is low enough.
local function add_heads(heads, queue, latest, highest, count)
    local from, page, skipped = '[#q ' .. queue .. ' ', count + 16, 0
    while skipped < SKIPPED_MAX do
        local members = redis.call('ZRANGEBYLEX', set, from, '(#q ' .. queue .. '!', 'LIMIT', '0', page)
        for _, member in ipairs(members) do
            local at, key, level, reserved = string.match(member, '^#q %S+ (%d+) (%S+) (%d+) (%d+)')
            if tonumber(level) > highest or math.abs(microseconds - reserved) < RESERVATION then
                skipped = skipped + 1
            else
                heads[#heads + 1] = {member = member, key = key, at = tonumber(at), gap = at - latest, order = #heads}
                count = count - 1
                if count == 0 or at - latest > 0 then return end
            end
        end
        if #members < page then return end
        from, page = '(' .. members[page], page * 2
    end
end

local function take(reply, client, request)
    local list, level, limit, wait, queues = string.match(request, '^(%S*) (%d+) (%d+) (%d) (.*)')
    local heads, header, taken, gap = {}, #reply + 1, 0, nil
    for queue, latest in string.gmatch(queues, '(%S+) (%S+)') do
        add_heads(heads, queue, tonumber(latest), tonumber(level), limit + 1)
    end
    table.sort(heads, function(a, b) return a.at < b.at or a.at == b.at and a.order < b.order end)
    for _, head in ipairs(heads) do
        if head.gap <= 0 and taken < tonumber(limit) then
            replace(head.member, string.match(head.member, '^.* ') .. string.format('%.0f', microseconds))
            taken = taken + 1
            reply[header + taken] = get(head.key)
        else
            gap = math.min(gap or head.gap, head.gap)
        end
    end
    reply[header] = taken .. ' ' .. (gap and string.format('%.0f', gap) or 'inf')
    if list == '' then return end
    local before = get('#c ' .. list .. ' ' .. client)
    if before then remove_waiter('#w' .. swapped(before)) end
    if wait == '1' and (taken == 0 or taken < tonumber(limit)) then
        local member = string.format('#w %s %.0f %s %s', list, microseconds, client, level)
        redis.pcall('ZADD', set, '0', member, '0', '#c' .. swapped(member))
    elseif gap and gap <= WAKE_AHEAD then
        wake_one(list, 0)
    end
end

-- Appends a page of index entries, each followed by its document.
local function list_index(reply, from, to, count, highest)
    local page, skipped = count, 0
    while count > 0 do
        local members = redis.call('ZRANGEBYLEX', set, from, to, 'LIMIT', '0', page)
        for _, member in ipairs(members) do
            local key, level = string.match(member, '^#q %S+ %d+ (%S+) (%d+)')
            if tonumber(level) > highest and skipped < LISTING_SKIPS_MAX then
                skipped = skipped + 1
            else
                reply[#reply + 1] = member
                reply[#reply + 1] = get(key)
                count = count - 1
                if count == 0 then return end
            end
        end
        if #members < page then return end
        from, page = '(' .. members[page], math.min(page * 2, 512)
    end
end

local reply = {epoch .. ' ' .. time[1] .. ' ' .. time[2]}
if operation == 'many' then
    for index = 3, #ARGV do
        local request = ARGV[index]
        local key, version, wake, list, stored = string.match(request, '^(%S+) (%S*) (%S*) (%S*) ()')
        key = key or request
        local old = get(key)
        if version == (old and string.sub(old, #key + 2, #key + 17) or '') then
            local new = stored <= #request and key .. ' ' .. string.sub(request, stored)
            local refused = replace(old, new)
            -- The server accepts all further writes of a script once it has accepted one.
            if not refused then
                local old_entry = entry_of(key, old)
                local new_entry, level = entry_of(key, new)
                if old_entry or new_entry then
                    replace(old_entry and get(old_entry), new_entry and new_entry .. ' ' .. level .. ' 0')
                end
                if list ~= '' then wake_one(list, tonumber(level)) end
            end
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
elseif operation == 'take' then
    if ARGV[4] == '1' then expire_waiters() end
    for index = 5, #ARGV do take(reply, ARGV[3], ARGV[index]) end
elseif operation == 'indexed' then
    list_index(reply, ARGV[3], ARGV[4], tonumber(ARGV[5]), tonumber(ARGV[6]))
elseif operation == 'sizes' then
    local from = ARGV[3]
    while true do
        local first = redis.call('ZRANGEBYLEX', set, from, ARGV[4], 'LIMIT', '0', '1')[1]
        if not first then break end
        local queue, at = string.match(first, '^#q (%S+) (%d+)')
        from = '(#q ' .. queue .. '!'
        reply[#reply + 1] = queue .. ' ' .. redis.call('ZLEXCOUNT', set, '[' .. first, from) .. ' ' .. at
    end
elseif operation == 'describe' then
    reply[2], reply[3] = began, survived
elseif operation == 'settings' then
    reply[2] = replication .. redis.call('INFO', 'memory') .. redis.call('INFO', 'persistence')
        .. redis.call('INFO', 'cluster')
end
return table.concat(reply, '\0')
"""  # noqa: E501
SCRIPT: Final = (_CONSTANTS + _BODY).encode()
# Redis names a script by its SHA-1. FIPS mode allows that hash where it protects nothing.
DIGEST: Final = hashlib.sha1(SCRIPT, usedforsecurity=False).hexdigest().encode()
