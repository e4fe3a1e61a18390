package authz

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/kvd-io/kvd/proto/kvdpb"
	"github.com/kvd-io/kvd/server/internal/apierr"
)

// TestCallerRecordsExpire: denials and calls without TLS are remembered for an hour, and streams without TLS while they are
// open.
func TestCallerRecordsExpire(t *testing.T) {
	now := time.Unix(2e9, 0)
	d := &Authenticator{now: func() time.Time { return now }, callerRecords: new(callerRecords)}
	cart := &Caller{login: &Login{auth: d, addr: "10.0.0.7:51000", clientVersion: strings.Repeat("v", 100), overTLS: true}}
	denial := apierr.Errorf(kvdpb.Reason_REASON_DENIED, "cart may not write it")
	wants := func(stage string, wantDenials ...uint64) {
		t.Helper()
		list := d.callerRecords.list(now)
		if len(list) != len(wantDenials) {
			t.Fatalf("%s: %v", stage, list)
		}
		for i, caller := range list {
			if caller.Refused != wantDenials[i] || caller.Address != "10.0.0.7" || len(caller.Version) > maxVersionBytes ||
				(caller.Example != "") != (wantDenials[i] > 0) {
				t.Errorf("%s: %v, want %d rejections", stage, caller, wantDenials[i])
			}
		}
	}

	for range 6 {
		d.callerRecords.addDenial(cart, denial)
		now = now.Add(10 * time.Minute)
	}
	wants("after an hour", 5) // the first one is too old
	now = now.Add(25 * time.Minute)
	wants("later", 3)

	plain := (&Login{addr: "10.0.0.7:1"}).callerID("eve")
	d.callerRecords.addPlaintext(plain, now, 1)
	now = now.Add(2 * time.Hour)
	wants("with an open stream", 0)
	d.callerRecords.addPlaintext(plain, now, -1)
	now = now.Add(2 * time.Hour)
	wants("in the end")
}

// TestCallerRecordsAreBounded: the number of records is bounded, and the oldest ones are dropped first.
func TestCallerRecordsAreBounded(t *testing.T) {
	now := time.Unix(2e9, 0)
	records := new(callerRecords)
	for i := range 3 * maxCallerRecords {
		now = now.Add(time.Millisecond)
		records.addPlaintext(callerID{user: fmt.Sprint(i)}, now, 0)
	}
	list := records.list(now)
	if len(list) != maxCallerRecords || len(records.byID) != maxCallerRecords {
		t.Fatalf("%d callers, want %d", len(list), maxCallerRecords)
	}
	for _, caller := range list {
		if caller.LastMs <= uint64(now.UnixMilli()-maxCallerRecords) {
			t.Fatalf("%v is remembered", caller)
		}
	}
}

// TestEvictionSparesOtherUsers: a flood of requests without credentials, each with another version, does not evict the records
// of users.
func TestEvictionSparesOtherUsers(t *testing.T) {
	now := time.Unix(2e9, 0)
	records := new(callerRecords)
	records.addPlaintext(callerID{user: "carol"}, now, 0)
	for i := range 3 * maxCallerRecords {
		now = now.Add(time.Millisecond)
		records.addPlaintext(callerID{user: "anonymous", version: fmt.Sprint(i)}, now, 0)
	}
	if list := records.list(now); len(list) != maxCallerRecords || list[len(list)-1].User != "carol" {
		t.Errorf("of %d callers, the last is %v", len(list), list[len(list)-1])
	}
}
