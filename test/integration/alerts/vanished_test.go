package alerts

import (
	"testing"
	"time"
)

// An alert fires if all targets of one cluster vanish, but not if some remain.
func TestVanishedTargets(t *testing.T) {
	runRuleTests(t, testGroup{
		Name:     "vanished",
		Interval: "1m",
		Series: []inputSeries{
			{`up{job="kvd",cluster="a",instance="0"}`, "1x5 stale"},
			{`up{job="kvd",cluster="a",instance="1"}`, "1x10 stale"},
			{`up{job="kvd",cluster="b",instance="0"}`, "1x20"},
		},
		Exprs: []exprTest{newAlertTest(10 * time.Minute), newAlertTest(13*time.Minute, "KvdAllNodesDown")},
	})
}
