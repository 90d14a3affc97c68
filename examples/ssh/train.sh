#!/usr/bin/env bash
# Trains on plain hosts that you reach by ssh. README.md explains it.
#
#   bash train.sh          starts the agent on each host and shows what they print. What is lost starts again.
#   bash train.sh stop     ends the run and saves its state; the next start continues there
#
# Ctrl-C ends only this script. The agents continue, and the next call follows them again.
set -uo pipefail

read -ra HOSTS <<<"${HOSTS:-host0 host1 host2}" # the last one is a standby and has the store: name a reliable one
STANDBYS=1                                      # how many of them wait
RUN=${RUN:-train}                               # another name starts from step 0
IDLE_STARTS=${IDLE_STARTS:-3}                   # how many restarts in a row may end with 75 and no new saved step
ENDPOINT=${HOSTS[${#HOSTS[@]} - 1]}:29400
SECRET=$PWD/.lmres-$RUN-secret                  # only processes that can read it take part
NNODES=$((${#HOSTS[@]} - STANDBYS)):${#HOSTS[@]}

agent() { # runs on each host
    lmres run --id="$RUN" --policy=policy.yaml -- \
        torchrun --nnodes="$NNODES" --node-rank="$NODE_RANK" --nproc-per-node=gpu --max-restarts=10 \
        --rdzv-backend=lm_resiliency --rdzv-endpoint="$ENDPOINT" \
        --rdzv-conf="secret_file=$SECRET,hold_back_store_host=true" \
        train.py
    echo $? >"$FILES.code"
}

secret() { # runs on one host: print the secret of the run, and make it if there is none
    [[ -e $SECRET ]] || lmres secret "$SECRET" >/dev/null
    cat "$SECRET"
}

saved_steps() { # runs on each host: print a digest of the steps in the policy's checkpoint directory
    local directory
    directory=$(lmres policy show policy.yaml --field=checkpoint.durable.directory)
    { [[ ! $directory ]] || lmres checkpoints list --json -- "$directory"; } | grep '"step"' | cksum
}

follow() { # runs on each host: start the agent unless it runs, show what it prints, and return its exit code
    local first=0 key
    export FILES=.lmres-$RUN-$HOSTNAME
    if ! pgrep -F "$FILES.pid" -fx "bash -c agent" &>/dev/null; then
        read -r key
        [[ -e $SECRET && $(<"$SECRET") == "$key" ]] || (umask 077 && echo "$key" >"$SECRET")
        rm -f "$FILES.code"
        touch "$FILES.log"
        first=+$(($(wc -c <"$FILES.log") + 1)) # after the output of earlier agents
        setsid bash -c agent >>"$FILES.log" 2>&1 </dev/null & # apart from ssh, so that it outlives the connection
        echo $! >"$FILES.pid"
    fi
    tail -c "$first" -f --pid="$(cat "$FILES.pid")" "$FILES.log"
    return "$(cat "$FILES.code" || echo 137)"
}

on() { # HOST COMMAND...: run it there, in this folder, with the settings and functions above
    local host=$1 script
    shift
    export RUN ENDPOINT SECRET NNODES NODE_RANK
    script="$(declare -p PATH RUN ENDPOINT SECRET NNODES NODE_RANK); $(declare -f agent secret saved_steps follow)"
    script+="; export -f agent; cd $(printf %q "$PWD") && $*"
    ssh -o BatchMode=yes -o ConnectTimeout=10 -o ServerAliveInterval=5 -o ServerAliveCountMax=3 "$host" \
        "exec bash -c $(printf %q "$script")" <<<"${shared:-}" # not in the command, which other users can see
}

keep() { # HOST: follow its agent, and start it again if it was lost
    local code saved before='' idle=0
    while
        on "$1" follow 2>&1 | sed -u "s/^/$1: /"
        code=${PIPESTATUS[0]}
        echo "$1: ended with $code"
        ((code == 75 || code > 128)) # the store was lost; the agent was killed or preempted, or ssh lost the host (255)
    do
        if ((code == 75)); then
            saved=$(on "$1" saved_steps 2>/dev/null | tail -n 1)
            if [[ $saved != "$before" ]]; then
                before=$saved idle=0
            elif ((++idle >= IDLE_STARTS)); then
                echo "$1: not started again: $idle restarts in a row have saved no new step; see above"
                return
            fi
        fi
        sleep 5
    done
}

if [[ ${1:-} == stop ]]; then
    on "${ENDPOINT%:*}" lmres stop --wait --rdzv-endpoint="$ENDPOINT" --rdzv-id="$RUN" --rdzv-conf="secret_file=$SECRET"
    exit
fi
for host in "${HOSTS[@]}"; do shared=$(on "$host" secret | tail -n 1) && break; done # from the first that answers
[[ $shared ]] || exit 1
set -m # each job below gets a process group of its own, so that all of it can be ended
for NODE_RANK in "${!HOSTS[@]}"; do keep "${HOSTS[NODE_RANK]}" & done
trap 'jobs -p | xargs -I{} kill -- -{} 2>/dev/null' EXIT
wait
