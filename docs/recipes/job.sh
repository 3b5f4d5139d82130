#!/bin/bash
# A job that saves and requeues itself. Edit the resources and `train`; see docs/slurm.md.
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --gpus-per-node=2
#SBATCH --cpus-per-task=4
#SBATCH --time=12:00:00
#SBATCH --requeue
#SBATCH --open-mode=append
#SBATCH --signal=B:USR1@120

source .venv/bin/activate || exit
export JAX_COMPILATION_CACHE_DIR=$PWD/.jax_cache
folder=$PWD
train() {  # --wait: when one task has ended, the others get a minute to follow
    srun --export=ALL --kill-on-bad-exit=0 --wait=60 \
        bagua-jax run my_experiment.yaml --where processes --workers 4 &
}

job=${SLURM_ARRAY_JOB_ID:-$SLURM_JOB_ID}${SLURM_ARRAY_TASK_ID:+_$SLURM_ARRAY_TASK_ID}
export BAGUA_JAX_PROGRESS="$folder/.progress-$job"  # every checkpoint creates this file
export BAGUA_JAX_JOURNAL="$folder/.attempts-$job"   # tells which run was killed
[ "$SLURM_CPUS_PER_TASK" ] && export SRUN_CPUS_PER_TASK=$SLURM_CPUS_PER_TASK
[ "$SLURM_RESTART_COUNT" ] || rm -f "$BAGUA_JAX_JOURNAL"
assumed=RUNNING answer=

tell() { echo "job $job $2"; echo "$1 job $job $2" >> "$BAGUA_JAX_JOURNAL"; }
look() {                                            # a busy controller is asked again
    for _ in {1..20}; do state=$(squeue -h -j $job -o '%T %r') && break; sleep 3; done
    state=${state:-$assumed}
    : < "$folder"                                   # refreshes the cache of NFS
    [ -e "$BAGUA_JAX_PROGRESS" ] && progress=yes || progress=no
}
requeue() {
    trap '' TERM
    for _ in {1..100}; do
        [[ $answer = ok || $answer = *disabled* ]] && break
        answer=$(scontrol requeue $job 2>&1) && answer=ok || sleep 3
    done
    if [ "$answer" = ok ]; then tell stopped "went back into the queue"
    else tell stopped "cannot requeue itself ($answer)"; fi
}
on_term() {                                         # this shell dies with a hung run
    assumed=ENDING; look
    case "$progress $state" in
        yes*TimeLimit) requeue ;;
        no*TimeLimit) tell failed "has no new checkpoint at its time limit" ;;
    esac
}
trap 'kill -USR1 $! 2> /dev/null' USR1              # the run saves its step, and ends
trap 'kill -USR1 $! 2> /dev/null; on_term' TERM

for attempt in 1 2 3; do
    rm -f "$BAGUA_JAX_PROGRESS"
    train
    while kill -0 $! 2> /dev/null; do sleep 1; done # a signal in wait loses the status
    wait $!; status=$?
    [ $status = 0 ] && rm -f "$BAGUA_JAX_JOURNAL" && break
    [[ $status -le 2 && $assumed = RUNNING ]] &&
        tell failed "has status $status" && break
    look
    echo "ended $status $state" >> "$BAGUA_JAX_JOURNAL"
    echo "job $job ($state): attempt $attempt has status $status; new steps: $progress"
    case "$progress $state" in
        yes*RUNNING* | yes*TimeLimit) requeue; break ;;
        no*RUNNING*) [ $attempt = 3 ] && tell failed "gives up with status $status" ;;
        *) break ;;                                 # cancelled, preempted, out of time
    esac
done
rm -f "$BAGUA_JAX_PROGRESS"
exit $status
