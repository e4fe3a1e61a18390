package shard

import (
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// TestMajorityHasSpace: next to one full disk, a replica without a vote counts toward the majority only if it will get one.
func TestMajorityHasSpace(t *testing.T) {
	low := map[string]diskNotice{"full": {level: diskFull}, "low": {level: spaceLow}}
	for _, c := range []struct {
		name    string
		voters  []string
		members []*kvdpb.Member
		want    bool
	}{
		{"the only replica", []string{"full"}, nil, false},
		{"one of two", []string{"full", "a"}, []*kvdpb.Member{{Node: "a"}}, false},
		{"one of three", []string{"full", "a", "b"}, nil, true},
		{"two of three", []string{"full", "low", "a"}, nil, false},
		{"two of five", []string{"full", "low", "a", "b", "c"}, nil, true},
		{"the third is being rebuilt", []string{"full", "a"}, []*kvdpb.Member{{Node: "b", Number: 1}}, true},
		{"the third is a learner", []string{"full", "a"}, []*kvdpb.Member{{Node: "b", Learner: true}}, false},
		{"the third is leaving", []string{"full", "a"}, []*kvdpb.Member{{Node: "b", Leaving: true}}, false},
	} {
		if got := majorityHasSpace(&kvdpb.Shard{Replicas: c.voters, Members: c.members}, low); got != c.want {
			t.Errorf("%s: got %t, want %t", c.name, got, c.want)
		}
	}
}
