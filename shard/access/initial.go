package access

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/kvd-io/kvd/proto/kvdpb"
)

// Initial holds the users and roles with which a cluster is bootstrapped. The zero value leaves authentication disabled.
type Initial struct {
	// ID is equal on nodes that have the same users, roles and tokens, and agree on whether to await a restore.
	ID string

	awaitRestore bool
	writes       []RecordWrite
	lastUser     uint64
}

// NewInitial validates the changes that create the first roles and users.
func NewInitial(changes []*kvdpb.AccessChange, awaitRestore bool, now time.Time) (Initial, error) {
	d := &draft{now: now, updated: Records{State: new(kvdpb.AccessState)}}
	hash := sha256.New()
	for _, change := range changes {
		if err := d.apply(change); err != nil {
			return Initial{}, err
		}
		encoded, err := proto.MarshalOptions{Deterministic: true}.Marshal(change)
		if err != nil {
			return Initial{}, err
		}
		hash.Write(encoded)
	}
	if len(d.updated.administrators()) == 0 {
		return Initial{}, errors.New("there is no administrator: give one user the role admin")
	}

	id := fmt.Sprintf("initial users %.6x", hash.Sum(nil))
	if awaitRestore {
		id += ", awaiting a restore"
	}
	initial := Initial{
		ID:           id,
		awaitRestore: awaitRestore,
		writes:       d.writes,
		lastUser:     d.updated.State.LastUser,
	}
	return initial, d.check(Records{})
}

// Writes returns the first records of a cluster. There are none if it has neither users nor TLS.
func (i Initial) Writes(requireTLS bool) ([]RecordWrite, error) {
	if i.ID == "" && !requireTLS {
		return nil, nil
	}

	state := &kvdpb.AccessState{LastUser: i.lastUser, AwaitingRestore: i.awaitRestore}
	if i.ID != "" {
		state.Rights = kvdpb.AccessState_RIGHTS_ON
	}
	if requireTLS {
		state.Tls = kvdpb.AccessState_TLS_REQUIRE
	}
	value, err := encode(StateKey, state)
	return append(slices.Clone(i.writes), RecordWrite{StateKey, value}), err
}

// Pending are rules that deny everything. A node that expects its cluster to have users, or has lost its rules, uses them
// until it receives the cluster's rules.
var Pending = NewRules(Records{State: &kvdpb.AccessState{Rights: kvdpb.AccessState_RIGHTS_ON}})
