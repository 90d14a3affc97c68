#!/usr/bin/env bash
# Trains on 4 of 5 nodes; the other is a standby, which takes over at once when a node is lost. README.md explains it.
# The arguments of this script go to train.py. With pyxis, set CONTAINER_IMAGE; lmres need only exist in that image.
#
#SBATCH --job-name=train --output=%x-%j.log --open-mode=append
#SBATCH --nodes=5 --ntasks-per-node=1 --exclusive
#SBATCH --gpus-per-node=8 --cpus-per-task=96 --mem=0
#SBATCH --time=24:00:00
#SBATCH --signal=B:USR1@300     # 300 s before the time limit; more than it takes to write the state to files
#SBATCH --requeue --no-kill     # a lost node does not end the job
set -uo pipefail

STANDBYS=${STANDBYS:-1} # how many of the nodes wait
IDLE_JOBS=${IDLE_JOBS:-3} # how many jobs in a row may end without saving a new step
FIRST=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export PET_RDZV_ENDPOINT=$FIRST:29400 # if the first three nodes have etcd, they share the store instead
if ((SLURM_JOB_NUM_NODES >= 3)); then # the others can outlive this node, so each writes a log of its own
    export SLURM_STDOUTMODE=%x-%j-%N.log SLURM_OPEN_MODE=append
fi
export PET_MAX_RESTARTS=100 # also restart after a failure before the first snapshot
if [[ ${CONTAINER_IMAGE:-} ]]; then # containers share no home, so the secret is in this directory
    [[ -s secret ]] || (umask 077 && head -c 32 /dev/urandom | base64 >secret)
    export PET_RDZV_CONF=${PET_RDZV_CONF:+$PET_RDZV_CONF,}secret_file=$PWD/secret
    # With a name, each node unpacks the image only once. Pyxis keeps that copy, and never updates it. So jobs share a
    # name exactly if they have the same image.
    case $CONTAINER_IMAGE in
        [./]*) image=$(realpath "$CONTAINER_IMAGE" && stat -Lc '%s %y' "$CONTAINER_IMAGE") ;; # a file can be rebuilt
        *@sha256:*) image=$CONTAINER_IMAGE ;;
        *) image="$CONTAINER_IMAGE $SLURM_JOB_ID" ;; # a registry's tag can move
    esac
    CONTAINER_NAME=lmres-$(sha256sum <<<"$image" | head -c 16)
fi

with_lmres() { # srun, in the image if there is one; CONTAINER_MOUNTS adds mounts such as /data:/data:ro,/logs:/logs
    local mounts=$PWD:$PWD${CONTAINER_MOUNTS:+,$CONTAINER_MOUNTS}
    [[ ! ${CONTAINER_IMAGE:-} ]] ||
        set -- --container-image="$CONTAINER_IMAGE" --container-name="$CONTAINER_NAME" \
            --container-mounts="$mounts" --container-workdir="$PWD" "$@"
    exec srun --overlap "$@"
}

# shellcheck disable=SC2317 # srun calls it
agent() { # runs on every node, where lmres is; an image need not have Slurm's commands
    local code ending=
    trap 'ending=yes' USR1 TERM # the signal is for lmres; this shell still has to write down the exit code
    while
        lmres run --id="${RUN:-$SLURM_JOB_ID}" --policy=policy.yaml --standbys="$STANDBYS" \
            --nproc-per-node="${SLURM_GPUS_ON_NODE:-1}" -- python train.py "$@"
        code=$?
        ((code > 128)) && [[ ! $ending ]] # it alone was killed or preempted (143): start it again, as a standby
    do
        sleep 5
        [[ ! $ending ]] || break
    done
    echo "$code" >"$ENDED/$SLURMD_NODENAME"
}

# shellcheck disable=SC2317 # srun calls it
after_agent() { # runs on every node, outside of any container
    until [[ -s $ENDED/$SLURMD_NODENAME ]]; do sleep 1; done
    # If you may drain nodes:
    # (($(<"$ENDED/$SLURMD_NODENAME") != 69)) ||
    #     scontrol update NodeName="$SLURMD_NODENAME" State=DRAIN Reason="lmres: workers failed here"

    # The rest of this script runs on the first node. If that is lost, Slurm keeps the job, so others have to end it.
    case $(LC_ALL=C timeout 10 bash -c "</dev/tcp/$FIRST/29400 && echo open" 2>&1) in
        *open* | *refused*) ;; # it answers
        *) sleep 20 && finish && scancel "$SLURM_JOB_ID" ;; # when all agents have ended
    esac
}

ended() { grep -rlxE "$1" "$2" | sed 's|.*/||' | sort -u | paste -sd,; } # CODE FOLDER: names the nodes that ended so

is_stuck() { # returns 0 if the saved steps are the same as at the start of the last IDLE_JOBS jobs
    (($(grep -lxF "$(saved_steps)" "${ENDED%/*}"/*.started | wc -l) >= IDLE_JOBS))
}

saved_steps() ( # prints a digest of the steps in the policy's checkpoint directory; fails if lmres does not run
    # shellcheck disable=SC2016 # the task expands it
    with_lmres --nodes=1 --ntasks=1 --nodelist="$SLURMD_NODENAME" --input=none --output=all bash -c '
        directory=$(lmres policy show policy.yaml --field=checkpoint.durable.directory) || exit
        { [[ ! $directory ]] || lmres checkpoints list --json -- "$directory"; } | grep \"step\" | cksum'
)

finish() { # decides by the exit codes of the agents; returns 0 if the run succeeded
    local sick
    if [[ $(ended 0 "$ENDED") ]]; then
        echo "the run succeeded"
        return 0
    elif [[ $(ended '64|76' "$ENDED") ]]; then
        echo "not requeued: the configuration is wrong (64), or the program fails again and again (76); see above"
    elif [[ $(ended 77 "$ENDED") ]]; then
        echo "not requeued: the run was stopped on request (77)"
    elif [[ $(ended 75 "$ENDED") ]] && is_stuck; then
        echo "not requeued: $IDLE_JOBS jobs in a row have saved no new step; see above"
    elif [[ ${warned:-} || $(ended 75 "$ENDED") ]]; then
        sick=$(ended 69 "${ENDED%/*}")
        echo "requeued${sick:+, without $sick}"
        trap '' TERM # requeueing ends this script
        scontrol requeue "$SLURM_JOB_ID"
        [[ ! $sick ]] || scontrol update JobId="$SLURM_JOB_ID" ExcNodeList="$sick"
    elif [[ $(ended 143 "$ENDED") && ! $(ended 1 "$ENDED") ]]; then # after a preemption, Slurm itself requeues the job
        echo "not requeued: the job was cancelled or preempted (143); to continue, submit it with the same RUN"
    else
        echo "not requeued: the training failed (1); see above"
    fi
    return 1
}

ENDED=$PWD/ended/$SLURM_JOB_ID/${SLURM_RESTART_COUNT:-0} # one file for each node, with the exit code of its agent
mkdir -p "$ENDED"
[[ ! ${CONTAINER_IMAGE:-} ]] || echo "$CONTAINER_NAME" >"${ENDED%/*}/container" # for commands such as lmres status
if ! saved_steps >"$ENDED.started"; then
    echo "not started: lmres could not read policy.yaml (see above). Is its environment active, or CONTAINER_IMAGE set?"
    exit 1
fi
export STANDBYS IDLE_JOBS FIRST ENDED CONTAINER_NAME
functions=$(declare -f with_lmres agent after_agent ended is_stuck saved_steps finish)
options=(--no-kill --kill-on-bad-exit=0 --wait=0 --cpus-per-task="${SLURM_CPUS_PER_TASK:-1}")
task='agent "$@"; after_agent'
if [[ ${CONTAINER_IMAGE:-} ]]; then
    task='agent "$@"'
    srun --overlap "${options[@]}" bash -c "$functions; after_agent" &
fi
with_lmres "${options[@]}" bash -c "$functions; $task" agent "$@" &
step=$!
trap 'warned=yes; kill -USR1 "$step"' USR1 # srun passes it on to the agents, which save the state and end
while kill -0 "$step" 2>/dev/null; do wait "$step"; done
[[ ! ${CONTAINER_IMAGE:-} ]] || sleep 2 # lets after_agent end
finish
