/* The conflict rule: attempts, turns and plain writes on two shards with one key each. Each step names the Go function that it
 * models; change them together. twophase.pml checks safety, which does not depend on latches. Slot moves and the time slices
 * of reads are not modeled; shard/latch/testdata/turns.txt tests their places in the order.
 *
 * Client 0 makes one request, and the others make requests forever. A deadlock is a state in which no client can move. Starvation
 * is a weakly fair cycle in which client 0 never finishes. A client latch takes the same steps as a turn.
 *
 * With LOSSES, latches expire, and requests are resent after timeouts and failovers. That can happen to a request any number of
 * times while an older one exists, but only once to the oldest: the model assumes that the current holders and one attempt fit
 * into the time of a latch. Losses would hide a deadlock, so that is checked without them. check.sh sets LOSSES and MUTATION. */

mtype = { None, AttemptWaits, AnchorFirst, KeepsIntents, NoTurn, YoungestFirst, AgeRestarts, AttemptOvertakes, SharesEverywhere };

#define BUG(name) (MUTATION == name)
#define CLIENTS 3
#define WRITE 2
#define AT(c, s) (2 * (c) + (s))

hidden byte exclusion, i, j;
#define CHECK(property, condition) property = (condition); assert(property)

byte rank[CLIENTS];   /* 1 for the oldest request, and 0 without one */
byte anchor[CLIENTS]; /* or WRITE */
byte requests;
bool waits[2 * CLIENTS], turn[2 * CLIENTS], attempt[2 * CLIENTS];
bool oldestHasLost, finished;

/* latch.Table.addOrShare */
#define SHARES(c, o, s) (anchor[c] == anchor[o] && (anchor[c] == s || (BUG(SharesEverywhere) && anchor[c] != WRITE)))
#define GOES_FIRST(o, c) (BUG(YoungestFirst) -> rank[o] > rank[c] : rank[o] < rank[c])
#define BLOCKS(o, c, s, passes) (!SHARES(c, o, s) && \
	(turn[AT(o, s)] || attempt[AT(o, s)] || (waits[AT(o, s)] && GOES_FIRST(o, c) && !(passes))))
#define FREE(c, s, passes) (!BLOCKS((c + 1) % CLIENTS, c, s, passes) && !BLOCKS((c + 2) % CLIENTS, c, s, passes))
#define MAY_ATTEMPT(s) FREE(_pid, s, turn[AT(_pid, s)] || BUG(AttemptOvertakes))
#define MAY_LOSE (LOSSES && (rank[_pid] > 1 || !oldestHasLost))

/* latch.Table.unblockWaiters */
inline grant() {
	for (i : 0 .. 2 * CLIENTS - 1) {
		if
		:: waits[i] && FREE(i / 2, i % 2, false) -> waits[i] = false; turn[i] = true
		:: else
		fi
	}
	skip
}

inline dropAge() {
	for (j : 0 .. CLIENTS - 1) {
		rank[j] = rank[j] - (rank[j] > rank[_pid])
	}
	rank[_pid] = 0;
	requests--
}

inline newAge() {
	requests++;
	rank[_pid] = requests
}

inline release(s) {
	waits[AT(_pid, s)] = false;
	turn[AT(_pid, s)] = false;
	attempt[AT(_pid, s)] = attempt[AT(_pid, s)] && BUG(KeepsIntents) && failed;
	grant()
}

/* The client resends its request, or a failover or an expiry takes its latches away. */
inline lose() {
	oldestHasLost = oldestHasLost || rank[_pid] == 1;
	release(0);
	release(1);
	if
	:: BUG(AgeRestarts) -> dropAge(); newAge()
	:: else
	fi
}

/* latch.Table.Acquire for a request that waits. Meanwhile, the turn on its other shard may expire. */
inline queue(s) {
	d_step { waits[AT(_pid, s)] = true; grant() }
	do
	:: turn[AT(_pid, s)] -> break
	:: atomic { d_step { MAY_LOSE -> lose() }; skip; break }
	:: d_step { MAY_LOSE && turn[AT(_pid, 1 - (s))] -> oldestHasLost = oldestHasLost || rank[_pid] == 1; release(1 - (s)) }
	od;
	skip
}

/* latch.Table.Acquire for an attempt */
inline try(s) {
	if
	:: d_step {
		MAY_ATTEMPT(s) ->
		attempt[AT(_pid, s)] = true;
		CHECK(exclusion, anchor[_pid] == s || attempt[AT(0, s)] + attempt[AT(1, s)] + attempt[AT(2, s)] == 1)
	}
	:: d_step { !MAY_ATTEMPT(s) && !BUG(AttemptWaits) -> failed = true }
	fi
}

active [CLIENTS] proctype client() {
	bool failed;
	bit shard;

	do
	:: atomic {
		_pid != 0 || !finished ->
		if
		:: anchor[_pid] = 0
		:: anchor[_pid] = 1; shard = BUG(AnchorFirst)
		:: anchor[_pid] = WRITE
		:: anchor[_pid] = WRITE; shard = 1
		fi;
		newAge()
	}

		do
		:: anchor[_pid] == WRITE -> /* Replica.proposeWithLatch */
			queue(shard);
			if
			:: turn[AT(_pid, shard)] -> break
			:: else
			fi
		:: else -> /* Txns.executeOnce */
			try(anchor[_pid]);
			if
			:: !failed -> try(1 - anchor[_pid])
			:: else
			fi;
			if
			:: !failed -> break
			:: else
			fi;

			/* Txns.retry */
			d_step { release(0); release(1); failed = false }
			if
			:: !BUG(NoTurn) -> queue(shard); queue(1 - shard)
			:: else
			fi
		od;

		/* The decision is queued for the anchor's log before the resolve reaches the participant. */
		atomic { skip; d_step { release(anchor[_pid] % 2) } }
		d_step {
			release(1 - anchor[_pid] % 2);
			dropAge();
			anchor[_pid] = 0;
			shard = 0;
			finished = finished || _pid == 0
		}
	:: _pid == 0 && finished -> break
	od
}

#ifdef STARVATION
never {
accept:
	do
	:: !finished
	od
}
#endif
