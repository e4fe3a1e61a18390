package view

import "github.com/kvd-io/kvd/client"

// Archives has the backups that have reported their age to the cluster.
type Archives struct {
	Archives []Archive `json:"archives"`
}

// Archive is a folder or bucket with backups.
type Archive struct {
	Archive       string  `json:"archive"`
	CompleteUntil *string `json:"until"` // the last moment that can be restored; null: unknown
	AgeMS         int64   `json:"age_ms"`
	Follows       bool    `json:"follows"` // changes are stored continuously
	DrilledAt     *string `json:"drilled"` // when a test restore last succeeded; null: never
}

// NewArchives returns the backups among all notes. Mirrors write notes, too.
func NewArchives(all []client.ArchiveReport) Archives {
	out := Archives{[]Archive{}}
	for _, n := range all {
		if !n.OfBackups() {
			continue
		}
		a := Archive{Archive: n.Archive, Follows: n.Follows, DrilledAt: TimeOrNil(n.Drilled)}
		if n.Revision != 0 {
			a.CompleteUntil, a.AgeMS = TimeOrNil(client.TimeOf(n.Revision)), n.Age().Milliseconds()
		}
		out.Archives = append(out.Archives, a)
	}
	return out
}
