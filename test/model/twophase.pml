/* Two-phase commit between an anchor A and a participant P, with floors, inquiries, failovers, a slot handover and a closed
 * revision. Each step names the Go function that it models; change them together.
 *
 * A shard is one atomic state machine plus the memory of its leader. Raft, latches, branches and the cluster map are not
 * modeled, and only safety is checked. Prepare and Resolve messages are never consumed, so each can be lost, delayed,
 * reordered or duplicated.
 *
 * Attempt 1 writes key k on P. Attempt 2 writes another key on P or, with HANDOVER, moves the slot of k from P to A.
 * A reader reads k at revision READ_AT. check.sh sets HANDOVER and MUTATION. */

mtype = {
	None, FloorAborts, DecideInLaterTerm, EndUndecided, DecisionBeforeLiveness, ForgetEarly, PrepareAfterEnd,
	CommitBelowPrepare, ReadIgnoresIntent, CloseInMemory, HandoverIgnoresIntent, PrepareIgnoresOwner, ConfirmWhenQueued,
	LateCountsAsPrepared
};

#define BUG(name) (MUTATION == name)
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define MAX_TERM 2
#define READ_AT 3
#define MOVES(seq) (HANDOVER && seq == 2)

/* attempts.floor */
#define FLOOR(t) (t != term || termOf[lastSeq] != t -> 0 : (live[1] -> 1 : (live[2] -> 2 : lastSeq + 1)))

/* check.sh recognizes a violated property by its name. */
hidden byte atomicity, exactlyOnce, oneOwner, writtenByOwner, repeatableRead;
#define CHECK(property, condition) property = (condition); assert(property)

/* The anchor. Arrays are indexed by the attempt's sequence number. */
byte term = 1, lastSeq, revisionA, termOf[3], floorOf[3], committedAt[3];
bool live[3], proposed[3], decision[3], abortSent[3], ownedByA, writtenOnA;

/* The participant. Only assignedP and the lazy resolves in its queue are lost in a failover. */
byte revisionP, assignedP, closedP, knownTerm, knownFloor, preparedAt[3];
bool intent[3], queued[3], applied[3], finished[3], ownedByP = true, wasRead;

hidden byte admitted;

/* fsm.Intents.admitAttempt */
inline admit(admitTerm, admitSeq, admitFloor) {
	if
	:: admitTerm > knownTerm ->
		knownTerm = admitTerm;
		knownFloor = admitFloor;
		finished[1] = false;
		finished[2] = false
	:: admitTerm == knownTerm -> knownFloor = MAX(knownFloor, admitFloor)
	:: else
	fi;
	admitted = admitTerm == knownTerm && admitSeq >= knownFloor && !finished[admitSeq]
}

/* fsm.applier.prepare and giveUpSlots */
inline prepare(id) {
	admit(termOf[id], id, floorOf[id]);
	if
	:: (admitted || (BUG(PrepareAfterEnd) && revisionP < 2 * READ_AT)) &&
	   (ownedByP || BUG(PrepareIgnoresOwner)) &&
	   (!(MOVES(id) && intent[1]) || BUG(HandoverIgnoresIntent)) ->
		revisionP = MAX(revisionP, assignedP) + 1;
		preparedAt[id] = revisionP;
		intent[id] = true;
		ownedByP = ownedByP && !MOVES(id)
	:: else
	fi
}

/* fsm.applier.resolve and resolveSlots */
inline resolve(id, commit, newFloor) {
	admit(termOf[id], id, newFloor);
	finished[id] = finished[id] || admitted;
	if
	:: intent[id] && commit ->
		CHECK(exactlyOnce, !applied[id]);
		CHECK(writtenByOwner, MOVES(id) || ownedByP);
		CHECK(repeatableRead, !(id == 1 && wasRead && committedAt[id] <= READ_AT));
		applied[id] = true;
		revisionP = MAX(revisionP, committedAt[id])
	:: intent[id] && !commit -> ownedByP = ownedByP || MOVES(id)
	:: else
	fi;
	intent[id] = false;
	queued[id] = false
}

proctype attempt(byte seq) {
	/* attempts.begin */
	d_step {
		lastSeq == seq - 1 ->
		lastSeq = seq;
		termOf[seq] = term;
		live[seq] = true;
		floorOf[seq] = FLOOR(term)
	}

	do
	:: d_step { !intent[seq] -> prepare(seq) }

	/* Txns.decide proposes, and fsm.applier.applyTxn commits. */
	:: d_step { live[seq] && (preparedAt[seq] || BUG(LateCountsAsPrepared)) -> proposed[seq] = true }
	:: d_step {
		proposed[seq] && !committedAt[seq] && (termOf[seq] == term || BUG(DecideInLaterTerm)) ->
		revisionA = (BUG(CommitBelowPrepare) -> revisionA : MAX(revisionA, preparedAt[seq])) + 1;
		committedAt[seq] = revisionA;
		decision[seq] = true;
		ownedByA = ownedByA || MOVES(seq)
	}

	/* attempts.end, which Txns.executeOnce skips while the outcome is unknown */
	:: d_step {
		live[seq] && (!proposed[seq] || committedAt[seq] || BUG(EndUndecided)) ->
		live[seq] = false;
		abortSent[seq] = !proposed[seq]
	}

	/* resolver.sendBatch and forgetDecisions */
	:: d_step { abortSent[seq] -> resolve(seq, false, FLOOR(termOf[seq])) }
	:: d_step { committedAt[seq] -> resolve(seq, true, FLOOR(termOf[seq])) }
	:: d_step { committedAt[seq] && intent[seq] -> queued[seq] = true }
	:: d_step {
		decision[seq] && (!intent[seq] || BUG(ForgetEarly) || (BUG(ConfirmWhenQueued) && queued[seq])) ->
		decision[seq] = false
	}

	:: d_step {
		CHECK(oneOwner, !(ownedByA && ownedByP));
		CHECK(atomicity, MOVES(seq) || !committedAt[seq] || intent[seq] || applied[seq])
	}
	od
}

/* P inquires about one overdue intent or, with seq 0, only about the floor. */
active proctype sweeper() {
	byte seq, replyTerm, replyFloor;
	bool running, committed;

	do
	:: if
	   :: d_step { intent[1] -> seq = 1 }
	   :: d_step { intent[2] -> seq = 2 }
	   :: knownTerm > 0
	   fi;

	   /* Txns.inquire holds no lock across its reads. */
	   d_step { replyTerm = term; replyFloor = MAX(FLOOR(term), 1) }
	   if
	   :: BUG(DecisionBeforeLiveness) -> committed = decision[seq]; running = live[seq]
	   :: else -> running = live[seq]; committed = decision[seq]
	   fi;

	   /* Txns.queryAnchor, if the leader still led when it replied */
	   if
	   :: replyTerm == term -> d_step {
		if
		:: seq > 0 && (committed || !running) -> resolve(seq, committed, 0)
		:: else
		fi;

		/* floorUpdate */
		seq = replyFloor - 1;
		if
		:: BUG(FloorAborts) && termOf[seq] == replyTerm -> resolve(seq, false, replyFloor)
		:: else -> admit(replyTerm, 0, replyFloor)
		fi
	   }
	   :: skip
	   fi;
	   d_step { seq = 0; replyTerm = 0; replyFloor = 0; running = false; committed = false }
	od
}

init {
	atomic { run attempt(1); run attempt(2) }

	do
	/* Failovers of A and P */
	:: d_step { term < MAX_TERM -> term++; live[1] = false; live[2] = false }
	:: d_step { assignedP = closedP; queued[1] = false; queued[2] = false }

	/* proposer.closeRevision, the log entry that replicates it, and the read */
	:: assignedP = READ_AT
	:: d_step { assignedP == READ_AT -> closedP = READ_AT }
	:: d_step {
		ownedByP &&
		(revisionP >= READ_AT || closedP == READ_AT || (BUG(CloseInMemory) && assignedP == READ_AT)) &&
		(!(intent[1] && preparedAt[1] < READ_AT) || BUG(ReadIgnoresIntent)) ->
		wasRead = true
	}

	/* The new owner writes k. */
	:: d_step {
		ownedByA && !writtenOnA ->
		writtenOnA = true;
		revisionA++;
		CHECK(repeatableRead, !wasRead || revisionA > READ_AT)
	}
	od
}
