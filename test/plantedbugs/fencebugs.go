package main

// fenceBugs are bugs in the scopes of locks, and in the fences of plain writes.
var fenceBugs = []bug{
	{"scope-drops-fence", "A write in the scope of a lock has no fence.",
		narrowSwarm("lock-scopes,no-faults", "safety violation: .*a former holder has written"), []edit{{"client", `
			+ if BUG { continue }
			  if !slices.Contains(fences, s.fence.Fence) {`}}},
	{"fenced-write-in-later-term", "A fenced write commits after its attempt has ended with the term.",
		testRun{pkg: "shard/twophase", pattern: "^TestFencedWriteInLaterTerm$", wantMessage: "want none"}, []edit{{"fsm", `
			- case f.HeldInTerm != 0 && f.HeldInTerm != r.term:
			+ case f.HeldInTerm != 0 && f.HeldInTerm != r.term && !BUG:`}}},
	{"unknown-fenced-write-frees-lock", "A lock can be released although a write under it may still commit.",
		testRun{pkg: "shard/twophase", pattern: "^TestUnknownFencedWriteKeepsLock$", wantMessage: "want Blocked"}, []edit{{"shard/twophase", `
			+ if BUG { t.attempts.end(id) }
			  // The writes may still commit, so the attempt stays live until the term is over (invariant 11).`}}},
	{"fenced-retry-rejected", "The retry of an executed write is reported as fenced.",
		testRun{pkg: "shard/twophase", pattern: "^TestFencedRetryKeepsOutcome$", wantMessage: "want .OK Fenced"}, []edit{{"shard/twophase", `
			- case out.Code == fsm.Fenced:
			+ case out.Code == fsm.Fenced && !BUG:`}}},
}
