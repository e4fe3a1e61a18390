/* Ordered writes: blind transactions whose intents share keys (fsm/ordered.go and twophase.sequencer); change them together.
 *
 * Keys 0 and 1 are on different shards. Transaction 0 writes key 0, transaction 1 writes key 1, and transaction 2 writes both.
 * They begin at any time, and each joins one of two orders. The clock of a shard or of a sequencer may be ahead.
 *
 * The anchor is reduced to its decision, and a participant to its replicated state: twophase.pml checks the rest. Resolves
 * can be delayed and duplicated. */

mtype = {
	None, OrdersShare, RevisionFromShards, RevisionOfOtherOrder, RevisionBeforePrepare, ApplyOnArrival, IgnoreUndecided,
	AbortAfterCommit
};
mtype = { Idle, Running, Committed, Aborted };

#define BUG(name) (MUTATION == name)
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define AHEAD 5
#define BOTH 2

/* A part is one transaction's write to one key. Parts 0 and 1 belong to transactions 0 and 1, and parts 2 and 3 to BOTH. */
#define KEY(p) ((p) % 2)
#define TXN(p) ((p) < 2 -> (p) : BOTH)
#define RIVAL(p) (((p) + 2) % 4)
#define FIRST(t) (t)
#define LAST(t) ((t) == BOTH -> 3 : (t))

hidden byte serializable, aboveEarlierWrites, ascendingVersions, atomicity;
#define CHECK(property, condition) property = (condition); assert(property)

byte revision[2], keyRevision[2], issued[2];
mtype state[3] = Idle;
byte order[3], drawn[3];
byte preparedAt[4], commitRevision[4];
bool intent[4], applied[4];

/* Bit j of follows[i] means that transaction i began after j was acknowledged, or overwrote it. */
byte follows[3];
#define FOLLOWS(i, j) ((follows[i] >> (j)) & 1)
#define CYCLE(i, j, k) (FOLLOWS(i, j) && (FOLLOWS(j, i) || (FOLLOWS(j, k) && FOLLOWS(k, i))))
#define ACYCLIC (!CYCLE(0, 1, 2) && !CYCLE(0, 2, 1) && !CYCLE(1, 2, 0))

/* Intents.mayBeOvertaken, which applies to each key separately */
#define MAY_PRECEDE(r, p) (commitRevision[r] -> commitRevision[r] < commitRevision[p] : \
	(preparedAt[r] < commitRevision[p] && !BUG(IgnoreUndecided)))
#define MUST_WAIT(p) (intent[RIVAL(p)] && MAY_PRECEDE(RIVAL(p), p) && !BUG(ApplyOnArrival))

proctype part(byte p) {
end:
	do
	/* applier.prepare and Intents.blocksPrepare */
	:: d_step {
		state[TXN(p)] == Running && !preparedAt[p] &&
		(!intent[RIVAL(p)] || order[TXN(RIVAL(p))] == order[TXN(p)] || BUG(OrdersShare)) ->
		revision[KEY(p)]++;
		preparedAt[p] = revision[KEY(p)];
		intent[p] = true
	}

	/* applier.resolve */
	:: d_step { intent[p] && state[TXN(p)] == Aborted -> intent[p] = false }
	:: d_step {
		intent[p] && state[TXN(p)] == Committed && !commitRevision[p] ->
		CHECK(aboveEarlierWrites, drawn[TXN(p)] > preparedAt[p]);
		commitRevision[p] = drawn[TXN(p)];
		revision[KEY(p)] = MAX(revision[KEY(p)], commitRevision[p])
	}

	/* The anchor forgets its decision once all parts have their revisions, and then answers an inquiry with "aborted". */
	:: d_step {
		intent[p] && commitRevision[FIRST(TXN(p))] && commitRevision[LAST(TXN(p))] && BUG(AbortAfterCommit) ->
		intent[p] = false
	}

	/* applier.applyOrdered */
	:: d_step {
		intent[p] && commitRevision[p] && !MUST_WAIT(p) ->
		CHECK(ascendingVersions, commitRevision[p] >= keyRevision[KEY(p)]);
		keyRevision[KEY(p)] = commitRevision[p];
		follows[TXN(p)] = follows[TXN(p)] | (applied[RIVAL(p)] << TXN(RIVAL(p)));
		applied[p] = true;
		intent[p] = false;
		CHECK(serializable, ACYCLIC)
	}

	:: d_step { CHECK(atomicity, state[TXN(p)] != Committed || intent[p] || applied[p]) }
	od
}

#define PREPARED(t) (preparedAt[FIRST(t)] && preparedAt[LAST(t)])
#define HIGHEST_PREPARE(t) MAX(preparedAt[FIRST(t)], preparedAt[LAST(t)])

inline draw(t, from) {
	issued[from] = MAX((BUG(RevisionFromShards) -> 0 : issued[from]), HIGHEST_PREPARE(t)) + 1;
	drawn[t] = issued[from]
}

proctype txn(byte t) {
	atomic {
		if
		:: order[t] = 0
		:: t != BOTH -> order[t] = 1
		fi;
		state[t] = Running;
		follows[t] = (state[0] == Committed) | ((state[1] == Committed) << 1) | ((state[2] == Committed) << 2)
	}

	/* sequencer.assignRevisions. The attempt aborts if a part is late, or if another sequencer has responded. */
	if
	:: d_step { PREPARED(t) || BUG(RevisionBeforePrepare) -> draw(t, order[t]) }
	:: d_step { PREPARED(t) && BUG(RevisionOfOtherOrder) -> draw(t, 1 - order[t]) }
	:: skip
	fi;

	/* The decision, which is acknowledged at once: a later response would only allow more orders. */
	if
	:: d_step { drawn[t] && PREPARED(t) -> state[t] = Committed }
	:: state[t] = Aborted
	fi
}

init {
	atomic {
		if
		:: revision[0] = AHEAD
		:: issued[0] = AHEAD
		:: issued[1] = AHEAD
		:: skip
		fi;
		run part(0); run part(1); run part(2); run part(3);
		run txn(0); run txn(1); run txn(2)
	}
}
