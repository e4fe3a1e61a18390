package jsonapi

import "github.com/kvd-io/kvd/client"

// Archives lists the backup archives that report to the cluster.
type Archives struct {
	Archives []Archive `json:"archives"`
}

// Archive is a directory or bucket that holds backups.
type Archive struct {
	Archive       string  `json:"archive"`
	CompleteUntil *string `json:"until"` // latest restorable point in time; null if unknown
	AgeMS         int64   `json:"age_ms"`
	Follows       bool    `json:"follows"`               // changes are stored continuously
	IntervalMS    int64   `json:"interval_ms,omitempty"` // longest time between the restore points of a continuous backup
	DrilledAt     *string `json:"drilled"`               // time of the last successful test restore, or null
}

// NewArchives converts backup reports, and skips mirror reports.
func NewArchives(reports []client.ArchiveReport) Archives {
	out := Archives{[]Archive{}}
	for _, report := range reports {
		if !report.OfBackups() {
			continue
		}
		a := Archive{Archive: report.Archive, Follows: report.Follows, IntervalMS: report.Interval.Milliseconds(), DrilledAt: TimeOrNil(report.Drilled)}
		if report.Revision != 0 {
			a.CompleteUntil = TimeOrNil(client.TimeOf(report.Revision))
			a.AgeMS = report.Age().Milliseconds()
		}
		out.Archives = append(out.Archives, a)
	}
	return out
}
