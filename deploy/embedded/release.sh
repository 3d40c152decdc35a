#!/bin/sh
# Replaces the running replicas with new ones from compose.yaml, without an outage. See docs/raft-group.md.
# Usage: ./release.sh [REPLICAS]. By default, there will be as many replicas as there are containers now.
set -eu

old=$(docker compose ps --all --quiet shop)
if [ -z "$old" ]; then
    echo "There are no replicas to replace. Start them with: docker compose up --detach" >&2
    exit 1
fi
count=$(echo "$old" | wc -l)
wanted=${1:-$((count))}
case $wanted in
0* | *[!0-9]*)
    echo "The number of replicas must be 1 or more, got '$wanted'. Usage: $0 [REPLICAS]" >&2
    exit 1
    ;;
esac

new_replicas() {
    docker compose ps --all --quiet shop | grep -vF "$old"
}

unfinished() {
    echo "The release is unfinished. To finish it, run: $0 $wanted" >&2
    exit 1
}

# A stopping replica hands its vote and the group's data to one that stays. Keep its volume until that has worked.
remove() {
    docker stop "$@" || unfinished
    if ! docker compose exec -T shop tenure leases --timeout 30 >/dev/null; then
        docker compose start shop
        echo "The group has no leader, so all replicas were started again. Delete none: any may have its data." >&2
        echo "Follow the advice of 'docker compose exec shop tenure health', and then run: $0 $wanted" >&2
        exit 1
    fi
    docker rm --volumes "$@" || unfinished
}

withdraw() {
    echo "Not all new replicas became ready, so the old ones stay. The new ones logged:" >&2
    failed=$(new_replicas) || unfinished
    for new in $failed; do
        docker inspect --format '== {{.Name}}' "$new" || true
        docker logs --tail 20 "$new" || true
    done
    remove $failed
    exit 1
}

# "up --wait" would also judge the old replicas, which this release may be meant to repair.
await_health() {
    while true; do
        case $(docker inspect --format '{{.State.Health.Status}}, {{.RestartCount}} restarts' "$1") in
        "starting, 0 restarts") sleep 1 ;;
        "healthy, 0 restarts") return ;;
        *) withdraw ;;
        esac
    done
}

# Without the group's id, new replicas that find none of the old ones would form an empty group.
save_cluster_id() {
    id=$(docker compose exec -T shop tenure status | awk '/^cluster id/ {print $3}')
    if [ ${#id} -ne 32 ]; then
        echo "TENURE_CLUSTER_ID is not set, and the replicas do not report it, so nothing was changed." >&2
        echo "If they keep crashing, this keeps their data: docker compose up --detach --scale shop=$((count))" >&2
        exit 1
    fi
    printf '\nTENURE_CLUSTER_ID=%s\n' "$id" >>.env
    export TENURE_CLUSTER_ID="$id"
    echo "Saved the group's id in .env." >&2
}

settings=$(docker compose config shop)
if ! echo "$settings" | grep -Eq 'TENURE_CLUSTER_ID: "?[0-9a-fA-F]{32}'; then
    # The release that introduces tenure has no group to keep.
    variables=$(docker inspect --format '{{.Config.Env}}' $old)
    case $variables in *TENURE_*) save_cluster_id ;; esac
fi

trap withdraw INT TERM
docker compose up --detach --no-recreate --scale shop=$((count + wanted)) shop || withdraw
echo "Waiting for the new replicas to become ready." >&2
started=$(new_replicas) || unfinished
for new in $started; do
    await_health "$new"
done
trap unfinished INT TERM

remove $old
echo "The release is complete, with $wanted replicas." >&2
