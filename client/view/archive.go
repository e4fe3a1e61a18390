package view

import "github.com/kvd-io/kvd/client"

// Archives has the backups that have reported their age to the cluster.
type Archives struct {
	Archives []Archive `json:"archives"`
}

// Archive is a directory or bucket that holds backups.
type Archive struct {
	Archive       string  `json:"archive"`
	CompleteUntil *string `json:"until"` // the latest restorable point in time; null: unknown
	AgeMS         int64   `json:"age_ms"`
	Follows       bool    `json:"follows"` // changes are stored continuously
	DrilledAt     *string `json:"drilled"` // when a test restore last succeeded; null: never
}

// NewArchives converts backup reports, and skips mirror reports.
func NewArchives(reports []client.ArchiveReport) Archives {
	out := Archives{[]Archive{}}
	for _, report := range reports {
		if !report.OfBackups() {
			continue
		}
		a := Archive{Archive: report.Archive, Follows: report.Follows, DrilledAt: TimeOrNil(report.Drilled)}
		if report.Revision != 0 {
			a.CompleteUntil, a.AgeMS = TimeOrNil(client.TimeOf(report.Revision)), report.Age().Milliseconds()
		}
		out.Archives = append(out.Archives, a)
	}
	return out
}
