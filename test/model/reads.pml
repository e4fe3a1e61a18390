/* One attempt of a validated read of two shards (Client.readValidated and shardReader.execute); change them together.
 *
 * Write 0 is a put on shard 0, write 1 a put on shard 1, and write TXN a transaction on shard 1 or both. They come in any order from
 * separate clients, and each picks any revision that its shard allows, which covers all clock skew. The marks are from any
 * earlier time, so the attempt stands for both the first one and a retry. A closed revision survives a failover: twophase.pml
 * checks that.
 *
 * With TRANSACT, the reader is a transaction instead, whose first read chooses the revision (Tx.readKey). */

mtype = { None, SinceRevision, SinceMark, MarkDuringAttempt, MarkIgnoresIntent, OnlyEarlierIntents, NoClose, NoProof, TenureIgnored };

#define BUG(name) (MUTATION == name)
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define TXN 2
#define LAST 2
#define HAS(set, w) (((set) >> (w)) & 1)

/* The writes in a store of shard s that are above a revision */
#define ABOVE(store, s, rev) ((store) & (((writtenAt[s] > rev) << s) | ((writtenAt[TXN] > rev) << TXN)))

hidden byte linearizable, repeatableRead, next;
#define CHECK(property, condition) property = (condition); assert(property)

/* committed, applied and result are sets of writes. states has a bit for each value of committed since the attempt began. */
byte committed, states, writtenAt[3];
byte applied[2], revision[2], closed[2], preparedAt[2];
bool intent[2], newTenure[2];
byte mark[2], result[2], readAt, validated;
bool began;

inline commit(w, rev) {
	writtenAt[w] = rev;
	committed = committed | (1 << w);
	states = (began -> states | (1 << committed) : 0)
}

inline put(s, rev) {
	commit(s, rev);
	applied[s] = applied[s] | (1 << s)
}

#define FREE(s) (MAX(revision[s], closed[s]) + 1)

active [2] proctype shard() {
end:
	do
	/* A write to other keys, or a clock that is ahead */
	:: d_step { FREE(_pid) <= LAST -> revision[_pid] = FREE(_pid) }

	:: d_step { !writtenAt[_pid] -> revision[_pid] = FREE(_pid); put(_pid, revision[_pid]) }

	/* Until the read arrives, a slot move or a rollback can bring a write with a low revision. */
	:: d_step { !writtenAt[_pid] && !closed[_pid] && revision[_pid] -> newTenure[_pid] = true; put(_pid, 1) }

	/* Prepare, decide and resolve */
	:: d_step { !preparedAt[_pid] && !writtenAt[TXN] -> revision[_pid] = FREE(_pid); preparedAt[_pid] = revision[_pid]; intent[_pid] = true }
	:: d_step { intent[1] && !writtenAt[TXN] -> next = MAX(preparedAt[0], preparedAt[1]) + 1; commit(TXN, next) }
	:: d_step {
		intent[_pid] && writtenAt[TXN] ->
		intent[_pid] = false;
		preparedAt[_pid] = 1;
		applied[_pid] = applied[_pid] | (1 << TXN);
		revision[_pid] = MAX(revision[_pid], writtenAt[TXN])
	}

	/* Replica.CompleteRevision, in the response to an earlier read */
	:: d_step {
		!began || (BUG(MarkDuringAttempt) && revision[_pid] <= readAt) ->
		mark[_pid] = (intent[_pid] && !BUG(MarkIgnoresIntent) -> preparedAt[_pid] : revision[_pid]);
		newTenure[_pid] = false
	}
	od
}

/* A transaction's revision can be lower than a mark. */
#define SINCE(s) (BUG(SinceRevision) || (readAt < mark[s] && !BUG(SinceMark)) -> readAt : mark[s])

proctype read(byte s) {
	/* shardReader.chooseRevisions */
	closed[s] = (BUG(NoClose) -> 1 : readAt);
	!intent[s] || (BUG(OnlyEarlierIntents) && preparedAt[s] > readAt);

	/* shardReader.validate. An attempt that fails ends here. */
end:
	if
	:: !ABOVE(applied[s], s, SINCE(s)) && (!newTenure[s] || BUG(TenureIgnored))
	:: BUG(NoProof) && !ABOVE(applied[s] & ~(1 << s), s, mark[s]) && !newTenure[s] /* a deposed leader lacks the put */
	fi;

	/* shardReader.read */
	d_step { result[s] = applied[s] & ~ABOVE(applied[s], s, readAt); validated++ }
}

init {
#ifdef TRANSACT
	d_step { began = true; states = 1 << committed }

	/* service.prepareGets and getAtCurrentRevision. The first read must not choose revision 0, which no shard has. */
	!intent[0];
end_revision:
	d_step { revision[0] -> readAt = revision[0]; closed[0] = readAt }
	!intent[0] || preparedAt[0] > readAt;
	atomic { result[0] = applied[0] & ~ABOVE(applied[0], 0, readAt); validated++; run read(1) }
#else
	atomic {
		began = true;

		/* The client may have seen a higher revision elsewhere. */
		if
		:: readAt = MAX(MAX(mark[0], mark[1]), 1)
		:: readAt = MAX(MAX(mark[0], mark[1]), LAST)
		fi;
		states = 1 << committed;
		run read(0);
		run read(1)
	}
#endif

end:
	d_step {
		validated == 2 ->
		CHECK(repeatableRead, result[0] == (applied[0] & ~ABOVE(applied[0], 0, readAt)));
		CHECK(linearizable, (!preparedAt[0] || HAS(result[0], TXN) == HAS(result[1], TXN)) && HAS(states, result[0] | result[1]))
	}
}
