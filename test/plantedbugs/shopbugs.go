package main

// shopBugs are bugs that need many writers of one name or counter.
var shopBugs = []bug{
	{"anchor-without-redirect", "Two gateways send one transaction to different anchors, and both execute it.",
		narrowSwarm("shop,no-faults", "violation: .*(executed twice|despite its error|want equal responses)"), []edit{{"client", `
			  req.Anchor, req.Redirect = c.chooseAnchor(sequence, increments)
			+ if BUG { req.Redirect = false }`}}},
	{"name-unguarded", "A transaction commits although the name of its job has changed.",
		narrowSwarm("shop,no-faults", "violation: shop-"), []edit{{"client/concurrency", `
			  for _, key := range reads.keys {
			+ if BUG && key == reads.keys[0] { plan.txn.If = append(plan.txn.If, client.Guard(client.IfMissing(key+"x"))); continue }`}}},
	{"purge-keeps-name", "A purge deletes a job, and frees its name only later.",
		narrowSwarm("shop,no-faults", "violation: shop-.*wrong records"), []edit{{"client/concurrency", `
			- keys = append(keys, q.keysOf(&m)...)
			+ if BUG { keys = append(keys, m.Key) } else { keys = append(keys, q.keysOf(&m)...) }`}}},
}
