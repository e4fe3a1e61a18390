package meta

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/proto/level"
	"github.com/kvd-io/kvd/proto/slot"
	"github.com/kvd-io/kvd/shard/planner"
)

// TestAddSpace: each keyspace gets a slot of its own, on the requested shard, and repeating a request changes nothing.
func TestAddSpace(t *testing.T) {
	m := &kvdpb.ClusterMap{FeatureLevel: level.Oldest, Shards: []*kvdpb.Shard{{Id: 1}, {Id: 2}, {Id: 3}}}
	owners, slots := planner.SlotOwners(m), map[uint16]string{}
	for _, c := range []struct {
		name  string
		shard uint32
	}{{kvdpb.DefaultSpace, 0}, {"a", 1}, {"b", 2}, {"c", 3}, {"d", 0}, {"e", 1}} {
		created, err := addKeyspace(m, c.name, c.shard)
		if err != nil {
			t.Fatal(err)
		}
		tagSlot := slot.Of([]byte(created.Tag))
		if other := slots[tagSlot]; other != "" || tagSlot >= slot.Count/2 || (c.shard != 0 && owners[tagSlot] != c.shard) {
			t.Errorf("%s has slot %d on shard %d, want one of its own on shard %d; %q has it, too", c.name, tagSlot, owners[tagSlot], c.shard, other)
		}
		slots[tagSlot] = c.name

		retried, err := addKeyspace(m, c.name, c.shard)
		if err != nil || retried.Tag != created.Tag {
			t.Errorf("%s again: %v, %v", c.name, retried, err)
		}
	}
	if len(m.Spaces) != 5 {
		t.Errorf("the map has %d keyspaces besides the default one, want 5", len(m.Spaces))
	}

	for _, c := range []struct {
		m     *kvdpb.ClusterMap
		name  string
		shard uint32
	}{{m, "a", 2}, {m, "f", 4}, {m, "", 0}, {m, "x}y", 0}, {m, "x/y", 0}} {
		if created, err := addKeyspace(c.m, c.name, c.shard); !errors.Is(err, ErrRejected) {
			t.Errorf("%q on shard %d: %v, %v, want a rejection", c.name, c.shard, created, err)
		}
	}
}

// TestMergeSpaces: restored keyspaces keep their tags. They replace an existing keyspace of the same name only if that
// is empty, and the notes say what differs from the backup.
func TestMergeSpaces(t *testing.T) {
	space := func(name, tag string) *kvdpb.Space { return &kvdpb.Space{Name: name, Tag: tag} }
	twin := "" // tag of another keyspace in the slot of {etcd/logs}
	for i := 1; twin == ""; i++ {
		if tag := fmt.Sprintf("{etcd/twin/%d}", i); slot.Of([]byte(tag)) == slot.Of([]byte("{etcd/logs}")) {
			twin = tag
		}
	}

	m := &kvdpb.ClusterMap{
		Nodes:  []*kvdpb.Node{{Id: "n1", EtcdAddr: "a:1,a:2=empty"}, {Id: "n2", EtcdAddr: "b:1,b:2=used"}},
		Spaces: []*kvdpb.Space{space("empty", "{etcd/empty}"), space("used", "{etcd/used}"), space("same", "{etcd/same}"), space("twin", twin)},
	}
	backup := []*kvdpb.Space{space("empty", "{etcd/empty/2}"), space("used", "{etcd/used/2}"), space("same", "{etcd/same}"), space("logs", "{etcd/logs}")}

	notes := mergeKeyspaces(m, backup, map[string]bool{"{etcd/empty}": true})
	var got []string
	for _, s := range m.Spaces {
		got = append(got, s.Name+"="+s.Tag)
	}
	if want := []string{"empty={etcd/empty/2}", "used={etcd/used}", "same={etcd/same}", "twin=" + twin, "logs={etcd/logs}"}; !slices.Equal(got, want) {
		t.Errorf("the map has %v, want %v", got, want)
	}

	wantNotes := []string{"restart n1,", "--prefix '{etcd/used/2}k' --into '{etcd/used}k'", "logs and twin share a slot"}
	if len(notes) != len(wantNotes) {
		t.Fatalf("notes: %q", notes)
	}
	for i, part := range wantNotes {
		if !strings.Contains(notes[i], part) {
			t.Errorf("note %q lacks %q", notes[i], part)
		}
	}
}
