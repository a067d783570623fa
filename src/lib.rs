//! hasup keeps a cluster of PostgreSQL alive by itself: one binary on each of three machines.
//!
//! The copies form one Raft group, which keeps a small replicated store. From it, and from what it sees of its own machine,
//! each node drives its own PostgreSQL. One node at a time is *active*: it holds a lease and runs the primary. When it dies,
//! hangs or is cut off, the others make one of themselves active, and nothing that was acknowledged is missing there.
//!
//! # The one idea
//!
//! What hasup *decides* is plain data in, plain data out; what it *does* is a thin layer around that. Who may be active, what
//! a node does next and why are pure functions of a view: [`ha::assign`] on the Raft leader, [`ha::decide`] on every node,
//! [`ha::pulse`] for leases. They read no clock, no disk and no network, so the simulator runs the very same code through
//! years of faults in minutes.
//!
//! ```text
//!              clients                 operators, balancers, monitoring
//!                 │                                  │
//!   ┌─ one node ──┼──────────────────────────────────┼─────────────────────────┐
//!   │             │            hasup run             ▼                         │
//!   │             │          ┌─────────────────────────────────────┐           │
//!   │             │          │ http: API, role endpoints, metrics  │           │
//!   │             │          │ node: observe → decide → act → tell │           │
//!   │             │          └──┬──────────┬───────┬──────────┬────┘           │
//!   │             ▼             │          │       │          │                │
//!   │        PostgreSQL ◄─ postgres      raft     peer      pulse ◄─ UDP ─►    │ other
//!   │             ▲                        │       ▲                           │ nodes
//!   │             │ starts, kills          ▼       └───────────── TLS ─────►   │
//!   │        hasup guard ◄── deadline    tables                                │
//!   └──────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! # The map
//!
//! | crate | what it is | uses |
//! |---|---|---|
//! | `hasup-core`, `src/core` | what decides: types, settings, the brain, the replicated tables, Raft, schedules, small edges to the system | |
//! | `hasup-chaos`, `src/chaos` | the harness that breaks clusters and judges them from outside, and the demonstration | core |
//! | `hasup-checks`, `src/checks` | health checks: a URL, a port, a program, a systemd unit | core |
//! | `hasup-consul`, `src/consul` | Consul's API on port 8500, and its DNS on port 8600 | core, checks |
//! | `hasup-consul-cli`, `src/cli/consul` | the `consul` command, which asks any agent by that API | core, consul |
//! | `hasup-files`, `src/files` | directories that are the same on all nodes, and the process of root that keeps them so | core |
//! | `hasup-relay`, `src/relay` | the local ports that lead to PostgreSQL, wherever it takes writes | core |
//! | `hasup-services`, `src/services` | what root has declared on a machine, and the process that runs it by the node's role | core, checks, files |
//! | `hasup`, `src` | the running node, PostgreSQL, the guard, the API and the command line | all |
//!
//! Two handles carry the parts: [`store::Store`] and [`role::Role`]. The node fills both; what takes them knows neither Raft nor the control loop.
//! A new part begins as a crate of its own under `src/`, so that an edit compiles one part, and Cargo keeps the parts apart.
//!
//! Within core and within hasup, a module uses modules of lower levels only, and neighbours on a level never meet; a test holds the table.
//! From below:
//!
//! | level | module | what it is |
//! |---|---|---|
//! | 0 | [`types`] | the vocabulary: small types that make mix-ups impossible |
//! | 1 | [`codec`], [`config`], [`ha`], [`schedule`] | pure: bytes and back; text to checked settings; the brain; what a chaos run does |
//! | 1 | [`role`] | the handle that says who is active, and until when |
//! | 2 | [`tables`], [`sys`] | the replicated tables as pure data; clocks, files and child processes |
//! | 3 | [`telemetry`], [`tls`] | logs; authority, certificates and the settings of every connection |
//! | 4 | [`guard`], [`peer`], [`pulse`], [`raft`] | edges: who owns PostgreSQL; calls between nodes; datagrams; consensus |
//! | 5 | [`postgres`] | the database: settings, start, promotion, copies, rewinds |
//! | 5 | [`store`] | the handle that writes to the replicated tables, reads them, and waits for a change |
//! | 6 | [`node`] | the running node: everything that waits |
//! | 7 | [`http`] | what others ask it |
//! | 8 | [`app`] | where the parts are put together |
//! | 9 | [`cli`] | the command line |
//!
//! Deliberately absent: no lock service beside us, no second way to become active, no behaviour that depends on being in a
//! test, no state in the daemon that a restart would need and that is not on disk or in the guard.
//!
//! # Processes
//!
//! - `hasup run`, the daemon, thinks. It may be killed, restarted and upgraded; nobody's transaction fails of it.
//! - `hasup root` runs declared services, and kills at the deadline what may run on the active node alone. It is the only one that runs as
//!   root, and takes no command, path or user from the others.
//! - `hasup root-files`, which that starts, mirrors directories. It reads and writes as root, below the declared directories alone.
//! - `hasup guard` owns PostgreSQL and holds the deadline of the lease. It kills PostgreSQL when nobody extends the deadline,
//!   so a daemon that hangs leaves no writer behind. When it dies itself, the kernel takes PostgreSQL with it.
//! - `hasup relay` passes on what programs of the machine say to the cluster's PostgreSQL. The daemon starts it and tells it who is active; it
//!   goes on while that is restarted.
//!
//! # What root trusts
//!
//! The daemon's user, mostly `postgres`, runs what any superuser of the database tells it to. So root opens, runs and names nothing that this user
//! can change: [`sys::lent`] does such work with that user's rights alone.
//!
//! | root's part | does with root's rights | with those of hasup's user |
//! |---|---|---|
//! | each command | reads `/etc/hasup`, flags, environment and the files they name. They, else the owner of the data directory, say who hasup's user is | reads the data directory, `node.toml` in it, and what that names; connects to the admin socket |
//! | `config check`, `start`, `join` | writes units and `/etc/hasup` | runs PostgreSQL's programs, away from the terminal; looks at the database, and stops it to adopt it |
//! | folders for a node | makes and gives away what root has named and nobody else can lead elsewhere, and new ones directly in `/run` | makes the others |
//! | `destroy`, `leave` | removes units and what hasup wrote to `/etc/hasup` | deletes the data; a link leads it no further than this user |
//! | `config pull`, `join` | writes `declared.toml`, once a person has seen it or root's token vouches for it | asks the node for it |
//! | `hasup root` | runs what `declared.toml` names. The file, the programs and the units are refused where others than root can change them, and orders hold no command, path or user | |
//! | `hasup root-files` | reads and writes below the declared directories, and follows no link there | |
//! | the package's scripts | change `/etc/hasup` and `/etc/systemd`, and remove an empty data directory | |
//!
//! # Two kinds of leader
//!
//! The Raft *leader* orders the records of the store. The *active* node holds the lease. They are different offices, mostly
//! in different places: leadership is handed to a standby, so that the death of the active node needs no election first.
//!
//! # Protocol
//!
//! How the office changes hands. Rules are L1–L30, promises I1–I13; code and simulator cite them by these names. *Durable*
//! means on disk before the next step. A *bar* is a peer's durable refusal to help a generation of the active node any more.
//! A *commit set* (S, k) says that a commit waits for k of the standbys in S. The *record* (one, in Raft, changed only by
//! compare-and-set) names the active node, its generation, timeline, voter sets and commit sets.
//!
//! **Lease and fence**
//!
//! - **L1** The lease ends one span after the *sending* of the newest pulse that a majority acknowledged, on the boot-time
//!   clock. Only echoes of this life of the daemon and this generation count. The span travels in the pulse that asks and in the
//!   acknowledgement: what each node believes of the options at that moment changes nothing.
//! - **L2** A voter acknowledges only the newest record it has applied, and never a generation it barred. What is applied is on
//!   its disk before, as is the mark that it is committed: a power cut takes back nothing that was acted upon. It then promises to
//!   support nobody else for the span plus margin: an instant, which no option moves. Longer spans than are on its disk it does not
//!   acknowledge, and after its own start it assumes that it had promised that much.
//! - **L3** Pulses ask for the lease, and acknowledge it, only while the control loop is alive; a network thread alone keeps no
//!   office.
//! - **L4** The fence begins before the lease ends and is complete at its end: SIGQUIT, then SIGKILL. Never a polite stop.
//! - **L5** Word of a higher generation fences a former holder at once; a fence that began is finished.
//! - **L6** PostgreSQL has stopped when no process of it is left.
//! - **L7** Every end of the office is a resignation: fence complete, standby signal in place, durable, only then said.
//!
//! **Suspicion, bar, assignment**
//!
//! - **L8** A peer whose promise has ended suspects, which costs nothing. It bars when a majority suspects or a resignation is
//!   known; never alone.
//! - **L9** To bar: durable, then no WAL connection can begin, then the present one is gone, then read the position, then say it.
//! - **L10** The position said is the end of valid WAL on disk. Unsure means "not yet", never less.
//! - **L11** A generation follows when a majority of the voters barred the one before, *and* for every commit set so many of
//!   its members stated their position that none of its commits can be missing. A resignation spares the waiting, not these.
//!   Where commits wait for nobody because an operator said so (`durability=one_node`), the set still names who follows: a
//!   majority of those is enough, and the record says that what the former active node alone had acknowledged may be lost. It
//!   names only who streams and has held all log up to the change; who lags for long leaves it.
//! - **L12** Chosen is the furthest (timeline, LSN); then fitness, then priority. Priority never costs data. Where the furthest is
//!   not fit, one with less is chosen only if fewer than k of each set can hold what it lacks. Else a fit one first fetches that log,
//!   under the bar, from a furthest one that has barred too, cuts its receiver again and states anew ([`ha::decide`]). It reads under a
//!   name that no commit waits for, so no change of names shuts it out, states nothing meanwhile, and gives up what brings nothing; then
//!   the choice waits.
//! - **L13** The record reserves the new timeline's number, so a number has one maker and (timeline, LSN) orders all WAL.
//!   A person who promotes past hasup breaks that: two histories of one number are never rewound, but copied.
//! - **L14** A bar is lifted by a higher generation alone. A barred holder that lives on may be assigned again.
//! - **L15** Nothing is promoted without a lease of its own generation; the guard, which alone tells PostgreSQL to, refuses it.
//! - **L16** The new commit set comes from who answered; older records retire only when the new one has *opened*: k of its
//!   members hold all WAL up to the promotion.
//! - **L17** Who does not manage to promote in time resigns and stays out of the choice for a while. A primary whose daemon
//!   started anew and gets no connection is not one of those: it is given up only if it answers nobody, and others can take over.
//!
//! **Commit sets, rebuilds, guard, membership**
//!
//! - **L18** A set changes by way of both: record with old and new, in effect in PostgreSQL, caught up, record with the new. The
//!   active node's word that it is so names the record, by its place in the log, and counts for no other.
//! - **L19** A rewind or a copy makes a new data incarnation, which answers nothing until it is whole again. Nobody deletes data
//!   that a commit may still need: who is to be rebuilt first waits, for a while, until no commit set names it.
//!   A data directory that may hold acknowledged writes which the cluster lacks is kept, unless they were provably all extracted.
//! - **L20** The guard holds the deadline and the list of what it kills. Services follow only a certain end of their former host.
//! - **L21** Only new acknowledgements extend the deadline. A primary without a guard is stopped. Who writes alone (L28) has a deadline of its
//!   own, which its daemon moves on up to the budget.
//! - **L22** Voters change like commit sets, by records of their own generations, one change at a time, never the active node.
//! - **L23** One node is a majority of one. The third node makes two voters in one change. Even members beyond are spares.
//! - **L24** With its one standby gone, a witness cluster waits for nobody, and only its active node may succeed itself.
//! - **L25** After a power cut each node completes its bar, starts PostgreSQL as a standby and states its position.
//! - **L26** `hasup recover` starts a new cluster epoch on the surviving node. Members of the old epoch are excluded until they rejoin.
//!   - a. A node that learns of a later epoch stops requesting and granting leases, resigns the active role and stops PostgreSQL. It
//!     reports the later epoch to every peer that still contacts it.
//!   - b. It rejoins automatically and keeps its database if the survivor had all of its Raft log and WAL at the time of the recovery
//!     ([`node::come_back`]). No acknowledged write can be missing then. Otherwise it waits for `hasup rejoin`.
//!   - c. If two separately recovered nodes meet with the same epoch number, both stop and wait for an operator.
//!   - d. A daemon that has just started asks unreachable members for their epoch before it promotes PostgreSQL.
//!   - e. A cluster that has kept quorum since before a recovery on a clone or on a removed node overrules it instead of stopping
//!     ([`ha::epoch`]). In any doubt, a applies.
//! - **L27** A leader that does not hear the active node hands leadership to a voter that does.
//! - **L28** Writing in a minority begins only after a durable resignation and is no part of the cluster's history. Where the option `minority` is
//!   `active`, the last active node does it, once for each role that it gave up, on the timeline that it made for that. It holds no lease, lets no log out, states no position
//!   meanwhile, and ends as soon as it hears a majority, with what root has declared to follow it there. Where nobody was assigned since, its log
//!   is the furthest (L12), and a leader that hears it again, or has just regained quorum, waits a while for its position; else it is put aside (L19).
//! - **L29** A node that learns of its removal records that durably, and stops PostgreSQL and everything that follows a role. Only a committed
//!   removal of its node id in its own epoch counts. A peer that merely does not know the node may have been rolled back, and only keeps it
//!   from minority writes.
//! - **L30** Members compare a digest of their replicated state at one log index, at their start and periodically, and their histories before
//!   Raft or heartbeats pass between them. A node stops serving only if a majority of the voters agrees on another digest. It then keeps its
//!   vote and its promises, replaces its log, votes again only when it has caught up, revokes its generations where they are ahead, and
//!   counts the timelines that only its old state had reserved as not the cluster's ([`node::store_repair`]).
//!
//! **What is promised**, and checked after each step of the simulator
//!
//! What is written alone (L28) is excepted from I1, I2 and I6, and what is declared to follow it from I9, and only with `minority=active`.
//!
//! - **I1** Every acknowledged write is in the WAL of every later primary. **I2** So is one acknowledged late by the old primary.
//! - **I3** No two nodes hold leases at once, unless a guest's clock was stopped. **I4** With k ≥ 1, I1 and I2 hold with any clocks.
//! - **I5** Once L11 is met, the old primary can gather no more commits. **I6** A barred or resigned generation never acts again.
//! - **I7** A timeline number has one maker. **I8** The record's sets overlap what PostgreSQL uses, at each instant.
//! - **I9** Active-only services run on one node. **I10** With a majority that hears each other and holds the data, writes return
//!   within the bound, and nobody stays barred.
//! - **I11** Once any path leads to it from who went on alone, a node that was left behind soon serves nobody, and one that begins then never
//!   does. **I12** Who writes alone ends at its limit and soon after it reaches a majority; what it wrote is in the history later, or put aside.
//! - **I13** Once two epochs can reach each other, at most one keeps writing, no acknowledged write is deleted, and one command continues with
//!   either side. A recovery on a clone or on a removed node does not stop a cluster that has the proof of L26 e.

// Unit tests write fixtures and spawn what they like; the bans are for what ships, which is linted without `test`.
#![cfg_attr(test, allow(clippy::disallowed_methods))]

// The modules of core are this crate's own to all who use it.
pub use hasup_core::{codec, config, ha, raft, role, schedule, store, sys, tables, types};

pub mod telemetry;
pub mod tls;

pub mod guard;
pub mod postgres;
pub mod pulse;

pub mod node;

pub mod http;
pub mod peer;

pub mod app;

pub mod cli;
