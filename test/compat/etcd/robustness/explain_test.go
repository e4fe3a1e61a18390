package robustness

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/anishathalye/porcupine"
	"go.etcd.io/etcd/tests/v3/robustness/model"
	"go.etcd.io/etcd/tests/v3/robustness/report"
	"go.etcd.io/etcd/tests/v3/robustness/validate"
)

// explainedCalls is how many calls explain lists on each side.
const explainedCalls = 40

// explain lists the end of the longest legal order of calls, and the calls that follow it or have an unknown outcome.
func explain(result validate.LinearizationResult, seen []report.ClientReport) string {
	var legal []porcupine.Operation
	for _, order := range slices.Concat(result.Info.PartialLinearizationsOperations()...) {
		if len(order) > len(legal) {
			legal = order
		}
	}

	var unknown, later []porcupine.Operation
	for _, r := range seen {
		for _, op := range r.KeyValue {
			switch {
			case slices.ContainsFunc(legal, func(l porcupine.Operation) bool { return l.ClientId == op.ClientId && l.Call == op.Call }):
			case op.Output.(model.MaybeEtcdResponse).Error == "":
				later = append(later, op)
			default:
				unknown = append(unknown, op)
			}
		}
	}
	slices.SortFunc(later, func(a, b porcupine.Operation) int { return cmp.Compare(a.Call, b.Call) })

	var text strings.Builder
	list := func(title string, ops []porcupine.Operation) {
		fmt.Fprintln(&text, title)
		for _, op := range ops {
			fmt.Fprintf(&text, "  client %d, %v to %v: %s\n", op.ClientId, time.Duration(op.Call), time.Duration(op.Return),
				result.Model.DescribeOperation(op.Input, op.Output))
		}
	}
	list("the longest legal order ends with:", legal[max(0, len(legal)-explainedCalls):])
	list("it lacks these calls:", later[:min(len(later), explainedCalls)])
	list("and these, which have failed:", unknown)
	return text.String()
}
