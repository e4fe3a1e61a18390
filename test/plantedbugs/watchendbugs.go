package main

func watchEndTest(name string) testRun {
	return testRun{pkg: "test/integration/sim", pattern: "^" + name + "$"}
}

// watchEndBugs are bugs in watches that end at a revision.
var watchEndBugs = []bug{
	{"watch-passes-its-end", "A watch returns changes after UntilRevision.",
		watchEndTest("TestWatchUntilPast"), []edit{{"client", `
			+ if BUG { return o.untilRevision + 1 }
			  return o.untilRevision`}}},
	{"watch-ends-at-known-revision", "A watch until the present misses the writes of other clients.",
		watchEndTest("TestWatchUntilPresent"), []edit{{"client", `
			  o.startsAtCall = o.fromRevision == 0 && !o.includeInitial
			+ if BUG && o.endRevision() == 0 { o.untilRevision = max(c.cluster.Revision(), 1) }`}}},
}
