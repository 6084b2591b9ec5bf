# The output of every `--json`. `gridtui schema` expands this notation into JSON Schema.
#
#   a, b: T    two fields of type T           T?     T or null             (x y)   one of these values
#   a?: T      a field that may be absent     T[]    an array of T         T | U   either type
#   T; text    a description                  T{}    any keys, values T    any     any value
#
# A mapping is an object, and a list of one mapping is an array of such objects.
# T is a JSON type or a name under `types`.

types:
  version: (1); The version of this document's format.
  time: number; Seconds since the epoch.
  seconds: number; A duration in seconds.
  bytes: integer; A size in bytes.

  # ---- inventory and health ----
  group:
    children, nodes: string[]
  state: (OK WARNING CRITICAL UNKNOWN)
  layer: (icmp tcp banner login shell exporter); The first layer that failed between this machine and the node.
  ping_method: (icmp raw tcp ssh local none); How round trips are measured.
  mute_kind: (acknowledged silenced maintenance asleep rebooting)
  recorded_reason: &recorded_reason
    rule, text: string
    object: string; The unit, mount point, disk, sensor, GPU, container or check; empty for the whole node.
    state: state
    since: time
    value: number?; The measured value that violates the rule.
  reason:
    <<: *recorded_reason
    soft: boolean; Not yet confirmed, and without effect on the state.
  mute: &mute
    kind: mute_kind
    since: time
    until: time?
    user, comment: string
    who: string; Older name of user.
    why: string; Older name of comment.
  node_mute:
    <<: *mute
    name: string
  health: &health
    state: state
    layer: layer?
    since: time; When the state began.
  cause: &cause
    caused_by: string?; The parent or controller whose failure makes the node unreachable.
    blamed: string?; Older name of caused_by.
  verdict: &verdict
    <<: [*health, *cause]
    maintenance: boolean
    muted: mute_kind?
    reasons: recorded_reason[]
  alert:
    <<: *health
    name: string
    reasons: reason[]
    behind: string[]; Nodes that are unreachable because this one is down.
    acknowledged: string[]; Acknowledged reasons, as RULE or RULE:OBJECT, while others are not.
    mute: mute?
  policy:
    name, text: string
    state: state
    matching, total: integer; A number of nodes.
  controller:
    state: state
    since: time
    reasons: reason[]
    changed: boolean

  # ---- recordings and logs ----
  period: &period
    schema: version
    since, until: time
  event:
    time: time
    node: string?; Null for the controller.
    alarm: boolean
    kind: (changed rebooted noted)
    before?, after?: verdict; Only for the kind changed.
    text?: string; Only for the kind noted.
    clean?: boolean?; Only for the kind rebooted. Whether each shutdown was clean; null if unknown.
    booted?: time?; Only for the kind rebooted. When the node booted; null if unknown.
    boots?: integer?; Only for the kind rebooted. How often it has booted since it was last seen; null if unknown.
  history_watcher:
    name: string; The team's watcher, which the inventory names.
    error: string?; Why its history is missing or incomplete; null if all is well.
  events:
    <<: *period
    watcher?: history_watcher
    gaps: time[][]; Start and end of each period in which a selected node was not recorded or still pending, or no node was reached. With a watcher, also the time between checks.
    already_unhealthy: string[]; The nodes that had a problem before the period, and have no change in it.
    events: event[]
  optional_number: number?
  series:
    start: time
    step: seconds
    values: optional_number[]; One mean per step, or null if nothing was recorded.
  metric_history:
    <<: *period
    watcher?: history_watcher
    nodes:
      - name: string
        series: series{}; By metric.
  state_history:
    <<: *period
    watcher?: history_watcher
    gaps: time[][]; Start and end of each period that was not recorded. With a watcher, also the time between checks.
    nodes:
      - name: string
        states:
          - <<: *verdict
            time: time
        gaps: time[][]; The periods in which this node was not recorded.
  log_line: &log_line
    time: time; By the node's clock.
    node, source, text: string
    priority: integer?; From 0 (emerg) to 7 (debug). Only the journal has one.
  followed_log_line:
    <<: *log_line
    schema: version
  log_lines:
    schema: version
    lines: log_line[]
    problems:
      - node, source, text: string
        kind: (failed unreachable info)

  # ---- security ----
  attestation_status: (attested enrolled changed invalid not-enrolled failed unreachable)
  attestations:
    schema: version
    time: time
    nodes:
      - name: string
        status: attestation_status
        why: string?
        key: string?; The SHA-256 of the public key that signed the quote.
        differences: string[]
    unverified: string[]; What attestation does not prove.
  forgotten_baselines:
    schema: version
    forgotten: string[]
  grade: (A B C D F)
  port:
    protocol: (tcp udp)
    address, process, unit: string
    port: integer
    world: boolean; Bound to an address other than loopback.
  posture_drift:
    since: time; The previous scan.
    worse, appeared, fixed: string[]
    mended: string[]; Older name of fixed.
    opened, closed: port[]
    changed:
      - name, before, after: string

  # ---- changes ----
  timed: &timed
    schema: version
    time: time; The start.
    seconds: seconds
  outcome: &outcome
    node: string
    seconds: seconds
    layer: layer?
    error: string?
  exec_status: (ok failed timeout unreachable cancelled skipped)
  process: &process
    <<: *outcome
    status: exec_status
    exit: integer?; 128 + n after signal n. Null if no status was reported.
    stdout, stderr: string
  playbook: &playbook
    name, path, title: string
    shipped, cuts_the_link, reboots_nodes, can_be_undone: boolean
  playbook_status: (ok changed failed unreachable rolled-back locked-out matching cancelled skipped)
  playbook_outcome:
    <<: *outcome
    status: playbook_status
    ok, changed, failed, skipped: integer; A number of tasks.
    evidence: string?
  task_state: (running ok changed skipped ignored failed unreachable)
  guard_status: (confirmed rolled-back locked-out unchanged failed)
  playbook_run: &playbook_run
    run, folder: string
    time: time
    playbooks, nodes: string[]
    check: boolean; A dry run.
    undo: boolean
    outcomes: playbook_status{}?; By node. Null if the run is active or was killed.
  playbook_runs:
    schema: version
    runs: playbook_run[]
  playbook_run_details:
    <<: *playbook_run
    schema: version
    results: playbook_outcome[]
  loss:
    node, playbook: string
    what: string; What works now, and no longer after the playbook.
    keep: string; The variable that prevents it, or empty.
  provision_status: (ok changed failed unreachable cancelled skipped planned)
  step_state: (running ok changed failed unreachable would skipped)

  # ---- jobs ----
  job_id: string; A submission's number, or NUMBER.INDEX for an element of an array.
  job_state: (queued held starting running frozen succeeded failed cancelled lost)
  job: &job
    id: job_id
    name, user: string
    state: job_state
    node, why, item, engine, engine_id: string?
    peers: string[]; The further nodes of a job on several.
    attempt: integer; 0 before the first attempt.
    exit: integer?
    priority: integer
    labels: string{}
    cpus: number
    gpus: string[]; The assigned cards.
    submitted: time
    started, ended: time?
  submission:
    number, jobs, priority: integer
    name, user: string
    state: job_state
    counts: integer{}; Jobs by state, without zeros.
    array: boolean
    submitted: time
    started, ended: time?
    why: string?; Why jobs are waiting.
  sandbox: (plain bwrap systemd container)
  end_cause: (exit wall memory disk cancelled evicted refused broken invalid)
  result_verdict: (pending confirmed wrong unchecked undecided)
  attempt_key: &attempt_key
    id: job_id
    attempt: integer
    node: string
  files: &files
    files: integer
    bytes: bytes?
    names: string[]; The first few.
  kept_files:
    <<: [*attempt_key, *files]
  submitted_jobs:
    schema: version
    submissions:
      - number, jobs: integer
        name: string
  awaited_jobs:
    schema: version
    jobs: job[]
    kept: kept_files[]; Files that remain on nodes.
  hours:
    begin, end: integer; Minutes after midnight.
  idle:
    after, freeze, evict, grace: seconds
    load: number
    hours: hours?
    battery: boolean
  verification:
    quorum, runs: integer
    compare, directory: string
    sample: number
  repository:
    root, commit: string
    dirty: boolean; Whether tracked files differed from the commit at submission.
  input_file:
    name, sha256: string
    size: bytes
  spec:
    command, name, where, into, snapshot, log, arguments, engine, project: string
    labels, env, engine_options: string{}
    needs:
      cpus: number
      gpus: integer
      gpu_share: number; The part of one card; 0 for whole cards.
      gpu_id: string
      memory, gpu_memory, disk: bytes
      wall: seconds?
    sandbox:
      least, most: sandbox
      network, weakest: boolean
      image: string
      mounts:
        - path, inside: string
          writable: boolean
    inputs:
      - path, name: string
    outputs, grid, checkpoints, data, secrets, secret_files: string[]
    fresh, delete: boolean
    user: string; The login that the job has asked for.
    nodes: integer
    mpi: boolean
    retries, priority, at_once: integer
    idle: idle?
    pack, late_inputs, notify: boolean
    output_limit: bytes
    licences: integer{}
    verify: verification?
  dispatcher:
    pid: integer
    host: string
    since: time

  # ---- updates, reboots and disk usage ----
  package_update:
    name: string
    old, new: string; Versions. `old` is empty for a new package, and `new` for one that a plan removes.
    security: boolean
    state: (pending held kept-back phased)
  package_change:
    name: string
    old, new: string; Versions. One is empty for a package that is new or was removed.
  node_reboot:
    node, error, warning: string
    status: (planned rebooted in-use skipped failed unreachable)
    uses: string[]; Who or what uses the node.
  interruptions:
    services, containers: string[]; Those that restart.
    stopped_containers: string[]; Those that did not come back. Empty in a plan.
    ended_containers: string[]; The others that no longer run, whatever the cause. Empty in a plan.
    outdated: string[]; Services and virtual machines that keep running old code.
    spared:
      - name: string; A package that is not upgraded, because that would end work.
        work: string[]
    unknown: string[]; What could not be found out.
  upgrade:
    time: time
    state: (running ok failed interrupted)
    text: string; The current step, or the error.
    changes: package_change[]
    kept_files: string[]; The new versions of edited configuration files, beside them.
    failed_units: string[]; Those that failed with the upgrade, or are enabled and were stopped by it,
      and are still down.
    stopped_units: string[]; Services that ran before it, but not afterwards.
    interruptions?: interruptions; As observed at its end.
  space_owner:
    user: string
    bytes: bytes
    files: integer
  filesystem_usage:
    mount, type: string
    used, available, reserved: bytes
    inodes_percent: number
  public_key:
    type, fingerprint, comment: string

commands:
  du:
    schema: version
    time: time
    nodes:
      - node, error, path: string
        status: (ok running failed unreachable); A scan that was interrupted is `running`.
        filesystem: filesystem_usage?
        bytes: bytes?
        files: integer?; Including directories.
        owners: space_owner[]
        directories:
          - path: string; The scanned directory, or a large one below it.
            bytes: bytes
            files: integer
            owners: space_owner[]
            entries:
              - name, user: string
                kind: (file directory unreadable)
                bytes: bytes
                files, uid: integer
        caches:
          - name, path, command: string
            bytes: bytes
        deleted:
          - user, program, path: string
            pid: integer; 0 for the sum of the smaller files.
            bytes: bytes
        unreadable, other_systems: string[]; At most 20 directories.
        unreadable_count: integer
        unexplained: integer?; The bytes that df counts beyond files and deleted files. Only for a whole file system.
  reboot:
    schema: version
    time: time
    dry_run: boolean
    nodes: node_reboot[]
  uninstall:
    schema: version
    time: time
    dry_run: boolean
    nodes:
      - node, error: string
        status: (ok planned uninstalled partial running skipped failed unreachable); `ok` has nothing to remove.
        playbooks, packages, accounts: string[]; What the plan undoes and removes.
        loses, keeps: string[]; The protections that the node loses, and what stays on purpose, in words.
        left: string[]; What remains of gridtui at the end, mostly paths.
  updates:
    schema: version
    time: time
    dry_run?: boolean; This and the other optional fields come with --apply.
    nodes:
      - node, error: string
        status: (ok planned upgraded running skipped failed unreachable)
        manager: (apt dnf)?
        updates, security: integer?; Null if old lists show none, or no source marks security updates.
        lists_age: seconds?
        lists_old, needs_reboot: boolean?
        broken: string[]; Packages that dpkg has left unconfigured.
        packages: package_update[]
        last_upgrade: upgrade?
        plan?, not_upgraded?: package_update[]
        interruptions?: interruptions?; As planned.
        changes?: package_change[]; Read back after the upgrade.
        kept_files?: string[]
        reboot?: node_reboot?
  users:
    schema: version
    time: time
    nodes:
      - node, error: string
        status: (ok partial skipped failed unreachable); `partial` is without root or with a directory that fails, and `skipped` after Ctrl-C.
        directory: string; The node's first directory service, such as sss, or empty.
        notes: string[]; Why accounts may be missing, although nothing has failed.
        accounts:
          - name, expires: string
            uid: integer
            groups: string[]
            can_log_in: boolean?
            login: string; The ways to log in over SSH, or what prevents it.
            keys: public_key[]?
            sudo: (no yes nopasswd some root)?
            last_login: time?
            is_online: boolean
            directory: string; The directory service that has the account. Empty for a local account.
  ack, maintenance, silence:
    schema: version
    mutes: node_mute[]; Added or, with --end, removed.
    said: node_mute[]; Older name of mutes.
    skipped: string[]; Selected nodes that were not changed.
    left: string[]; Older name of skipped, but empty with --end.
    shared: string[]; The nodes for which the team's watcher has confirmed the change.
  alerts:
    schema: version
    state: state
    time: time
    policies: policy[]
    alerts, muted: alert[]
    quiet: alert[]; Older name of muted.
    mutes: node_mute[]
    said: node_mute[]; Older name of mutes.
    watcher: string?; The team's watcher, if any of the alerts or healthy states are from it.
  attest: attestations | forgotten_baselines; The second form is that of --forget.
  audit list:
    schema: version
    changes:
      - time: time
        user, kind, what, log: string
        nodes: string[]
        results: string[]{}; Nodes by status.
        seconds: seconds?
        entry: integer; The line in its log, from 1.
  audit verify:
    schema: version
    logs:
      - log, user: string
        entries: integer
        signed: integer; The last entry that a signature confirms.
        witnessed: integer; The last entry that a node confirms.
        witnesses: string[]
        problems:
          - kind: (damaged altered untrusted rewritten truncated)
            entry: integer
            text: string
    unreachable: string{}; The error of each node that could not be asked.
    false_witnesses: string[]
  check:
    <<: *timed
    state: state
    counts:
      total, up, ok, warning, critical, down, unknown: integer
      blamed, maintenance, silenced, acknowledged, asleep, rebooting: integer
    controller: controller?; This machine, if it has or just had a problem.
    here: controller?; Older name of controller.
    nodes:
      - <<: [*health, *cause]
        name, error: string
        reasons: reason[]
        blind_spots:
          - rule, text, fix: string
            object: string; The mount point, disk or pool that the rule cannot see; empty if that is unknown.
        up: boolean?; Null if the node was not checked in time.
        alert, maintenance, flapping: boolean
        changed: boolean; Since the previous run; with --changed or --notify, since the previous such run.
        ended: string[]; With --changed or --notify, the reported problems that have ended.
        mute: mute?
        acknowledged: string[]; Acknowledged reasons, as RULE or RULE:OBJECT, while others are not.
        ping: ping_method?
        metrics: number{}; By name, in percent, bytes, seconds, degrees Celsius or watts.
        pools:
          - name: string; Such as tank, or pve/data for a thin pool.
            kind: (zfs thin btrfs)
            used, free: bytes?; Null if it was not measured.
            percent, metadata_percent: number?; How full it is. ZFS has no separate room for metadata.
            condition: string; A few words about its health and its last scrub, for people.
    policies: policy[]
    reboots:
      - node: string
        booted: time
        boots: integer?; How often it has booted since it was last seen; null if unknown.
        clean: boolean?; Whether each shutdown was clean; null if the node does not tell. Each reboot is listed once.
    unreadable_files: string[]; Inventory files whose nodes were not checked.
    left_out: string[]; Older name of unreadable_files.
  doctor:
    schema: version
    ok: boolean
    findings:
      - name, text, fix: string
        ok: boolean
        needed: boolean; False if only some features depend on it.
        mend: string; Older name of fix.
  events: events | event; With --follow, each line is one event.
  clean, exec:
    <<: *timed
    command: string
    results:
      - <<: *process
        truncated: boolean; The output exceeded the limit.
        left_running: boolean; The command may still be running.
  facts:
    schema: version
    time: time
    nodes:
      - name: string
        layer: layer?
        error: string?; A node that was not reached has only name, layer and error.
        time?: time
        hostname?, os?, os_version?, os_name?, kernel?, arch?, virt?: string
        vendor?, product?, cpu_model?, boot_id?, shell?: string
        cpus?, cores?, sockets?: integer
        memory?: bytes
        gpus?, capabilities?: string[]
        interfaces?: string[]; NAME MAC ADDRESS/PREFIX
        extra?: string{}
  gpus:
    schema: version
    time: time
    gpus:
      - node, model: string
        gpu: string; As for --gpu-id; ? if the driver does not list the card.
        uuid, bus, problem: string?
        state: (free busy idle broken integrated)
        idle: seconds?; How long the card has been seen held without load.
        load, celsius, watts: number?
        memory_total, memory_used: bytes?
        processes:
          - pid: integer?; Null for a job that has reserved the card without a process on it, and for a detached shell.
            user, command, job, queue: string?
            ends_in: seconds?; Until a detached shell ends. Null for all others.
            memory: bytes?
            age: seconds?
    users:
      - user: string
        cards, idle: integer
        memory: bytes
    users_hidden: string[]; Nodes that do not say whose a process is.
    unreachable: string{}; The reason by node.
  history about:
    <<: *period
    watcher?: history_watcher
    file: string
    bytes: bytes
    nodes, segments: integer
    stretches: integer; Older name of segments.
    exported: (redacted plain)?
  history show: state_history | metric_history; The second form is that of --metric.
  inventory discover:
    schema: version
    hosts:
      - name, address: string
        port: integer
        status: (known ambiguous added new)
  inventory graph:
    schema: version
    group: string
    groups: group{}; All groups by name.
  inventory list, inventory show:
    schema: version
    nodes:
      - name, address: string
        port: integer | (<vault>)?; Null if ssh_config decides.
        user, job_user, parent: string?
        local, maintenance: boolean
        groups: string[]
        labels: string{} | (<vault>)
        vars: any{}; Effective variables, with secrets masked.
        problem: string?; Why the node is unusable.
  inventory validate:
    schema: version
    valid: boolean
    errors:
      - file, message, hint: string
        line, column: integer?
    warnings: string[]
  job cancel, job hold, job priority, job release, job retry:
    schema: version
    changed: job_id[]
  job discard, job fetch:
    schema: version
    attempts:
      - <<: *attempt_key
        into, error: string?
        files: string[]
        renamed: string{}; New names by old name.
        left: files?; Files that remain on the node.
  job drain, job undrain:
    schema: version
    nodes: string[]
    drained: boolean
    engines?: string[]{}; The nodes that each engine now shows in this state.
    refused?: string{}; Reasons by node.
    shared?: string[]; The nodes for which a watcher has confirmed the change.
  job explain:
    schema: version
    job: job
    nodes:
      - node, why: string
        answer: (chosen could no)
        score: number; From 0 to 1. The highest is chosen.
  job list:
    schema: version
    time: time
    jobs:
      - <<: *job
        cpu: seconds?; CPU time used.
        memory: bytes?; Peak memory.
        waited: seconds
        detached_until: time?; When a kept shell that nobody is attached to ends.
    submissions: submission[]
  job nodes:
    schema: version
    time: time
    nodes:
      - node: string
        jobs, frozen, failures, wrong_results: integer
        cpus: number; Reserved by the jobs of this queue.
        drained: boolean
        quarantined_until: time?
        why, degraded, engine, engine_state: string?
        closed: string?; Why the node accepts no jobs.
        session_bound: string?; Why jobs end when the dispatcher disconnects.
        workspace_bytes: integer?; Of the job login's workspaces and data sets.
        fleeting: string?; Older name of session_bound.
        limits: string[]?; Those of cpu, memory and tasks that the node enforces for a whole job.
        limits_why: string?; Why the others are missing, and the fix.
        labels: string{}
        cpus_total, cpus_free: number?
        memory_total, memory_free: bytes?
        gpus_total, gpus_free: integer?
        cards: string{}; For each GPU, the jobs and users that hold it, or free, busy, broken or integrated.
        held:
          - user: string
            cpus: number
            memory: bytes
            gpus: integer
    dispatcher: dispatcher?
  job results:
    schema: version
    results:
      - id: job_id
        parameters: string{}; Those of --grid, or `item` for the line of --each.
        state: job_state
        exit: integer?
        seconds: seconds?; Null unless the job has run and ended.
        last_line: string?
        version: integer; Of the project. It is above 1 after `job retry --update`.
  job show:
    schema: version
    submission: submission
    job: job?; Null for a whole array.
    spec: spec
    repository: repository?; Null unless the project is in a git repository with a commit.
    inputs: input_file[]?; Null if the inputs have no snapshot.
    keep: seconds?; The value of --keep.
    detached_until: time?; When a kept shell that nobody is attached to ends.
    ports:
      - local: integer?; On this machine. Null until one is chosen.
        host: string; As the node sees it.
        port: integer
    versions:
      - version: integer; 1 has the input files as submitted. Each `job retry --update` adds one.
        time: time
        snapshot, commit: string?
        dirty: boolean
        jobs: job_id[]; Those that got this version last, or get it next.
    after:
      - id: job_id
        how: (ok any failed)
        met: boolean?; Null while pending, false if it can never be met.
    attempts:
      - attempt: integer
        version: integer; Of the input files.
        node, why, engine, engine_id: string?
        peers: string[]
        placed: time
        started, ended: time?
        exit: integer?
        cause: end_cause?
        sandbox: sandbox?
        cpu: seconds?; CPU time used.
        memory: bytes?; Peak memory.
        outputs: string?; The local directory of the outputs.
        earlier_nodes: string[]
        verdict: result_verdict?
        gpus: string[]
        limits: string[]?; Those of cpu, memory and tasks that the node enforces for a whole job.
        limits_why: string?; Why the others are missing, and the fix.
    kept: kept_files[]; Files that remain on nodes.
  job submit: submitted_jobs | awaited_jobs; The second form is that of --wait.
  job usage:
    <<: *period
    step: seconds
    cpus: number[]; The mean of the reserved CPUs in each step.
    gpu_hours_by_user, gpu_hours_by_owner: number{}
  job wait: awaited_jobs
  logs: log_lines | followed_log_line; With --follow, each line is one document of the second form.
  notify:
    schema: version
    pending:
      - id, attempts: integer
        time: time
        service, title, error: string
  ping:
    schema: version
    time: time
    nodes:
      - name, address: string
        method: ping_method
        sent, received: integer
        loss: number; Percent.
        min, avg, max, jitter: seconds?
        error: string?
    links?:
      - source, target, address: string
        sent, received: integer
        loss: number?; Percent.
        avg: seconds?
        bandwidth: integer?; Bytes per second.
        error: string?
  wake, sleep:
    schema: version
    time: time
    nodes:
      - node, text: string
        ok, changed: boolean
  job handover:
    schema: version
    nodes: integer{}; Jobs in the backlog of each node.
    remaining:
      - number: integer
        why: string
  job adopt:
    schema: version
    queue, replica: string
    copied: time
    counts: integer{}; Jobs by state.
  playbook confirm, playbook rollback:
    schema: version
    results:
      - node: string
        status: guard_status
        fate: guard_status; Older name of status.
        error: string?
        layer: layer?
  playbook list:
    schema: version
    playbooks: playbook[]
    warnings: string[]
  playbook run:
    <<: *timed
    run, folder: string
    playbooks: string[]
    check: boolean; A dry run.
    error: string?
    results: playbook_outcome[]
    losses: loss[]
    tasks:
      - number: integer
        task, role, node, text, diff: string
        state: task_state
  playbook runs: playbook_runs | playbook_run_details; The second form is that of one RUN.
  playbook show:
    <<: *playbook
    schema: version
    description: string
  posture:
    schema: version
    time: time
    nodes:
      - name: string
        layer: layer?
        error: string?; A node without a scan has none of the optional fields.
        fresh: boolean; False for a stored report.
        score: integer?; From 0 to 100.
        grade: grade?
        findings:
          - id, title, fix: string
            severity: (low medium high)
            seen: string; The evidence.
            weight: integer; Points deducted from the score.
            playbook: string?
            variables: any{}
            mend: string; Older name of fix.
            accepted: boolean
        time?: time
        confidence?: integer; Percent of the checks that could run, by weight.
        root?: boolean
        lynis?: integer?; The hardening index of the last Lynis report.
        unknown?:
          - id, title, why: string
            needs_root: boolean
        passed?: string[]
        ports?: port[]?
        drift?: posture_drift?
  provision:
    <<: *timed
    dry_run: boolean
    losses: loss[]
    results:
      - <<: *outcome
        status: provision_status
        evidence, user, admin_user: string?
        fingerprint: string?; Of the host key, if this run pinned it.
        steps:
          - name, text: string
            state: step_state
            seconds: seconds
            messages: string[]
  pull, push:
    <<: *timed
    direction: (push pull)
    sources: string[]
    destination: string
    dry_run: boolean
    results:
      - <<: *process
        bytes: bytes; Sent and received.
        size: bytes; Of the transferred files.
        literal: bytes; Content that the receiver did not have.
        files, deleted: integer
        via: (rsync sftp peers)
        feeder: string?; The node that sent the data.
        warning: string?; What the user may not expect, such as a link that was copied as a link.
        changes: string[]; As itemised by rsync.
