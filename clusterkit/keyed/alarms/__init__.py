"""Sets the alarms of actors, and wakes their keys when one is due. Read `setting` and `clock` first."""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:  # this package was once a module with these names
    from clusterkit.keyed.alarms.setting import REPORT_AFTER as REPORT_AFTER
    from clusterkit.keyed.alarms.setting import alarm_signal as alarm_signal
    from clusterkit.keyed.alarms.setting import check_alarm as check_alarm
    from clusterkit.keyed.alarms.setting import correct_alarms as correct_alarms
    from clusterkit.keyed.alarms.setting import describe_alarms as describe_alarms
    from clusterkit.keyed.alarms.setting import due_alarm as due_alarm
    from clusterkit.keyed.alarms.setting import end_alarm as end_alarm
    from clusterkit.keyed.alarms.setting import ignored_delay as ignored_delay
    from clusterkit.keyed.alarms.setting import next_occurrence as next_occurrence
    from clusterkit.keyed.alarms.setting import set_alarm as set_alarm
else:
    __getattr__, __dir__ = lazy_exports(__name__)
