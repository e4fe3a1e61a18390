package mirror

import "testing"

// TestStoppedWithinTxn: if a mirror was stopped while the target had only some changes up to revision 20, the target is
// complete again at revision 20, and not at an earlier one.
func TestStoppedWithinTxn(t *testing.T) {
	c := Cursor{State: StateFollowing, Revision: 10, PartialTo: 20}
	for _, revision := range []uint64{15, 19, 20, 25} {
		c = c.movedTo(revision, nil)
		if c.Consistent != (revision >= 20) {
			t.Errorf("at revision %d, the target is reported as complete: %t", revision, c.Consistent)
		}
	}
}
