/*
 * Two voters pass the casting vote to and fro, and either goes on alone, through any faults.
 *
 * The rule for pairs in meshlb (core/consensus/pair) as a model for Spin. Members crash and start,
 * their disks fail and recover, and their stream breaks, at any time. Whoever has the vote may take
 * its partner for gone at any time, and may pass the vote on at any time. A value is its version.
 *
 * What is checked: a member that decides alone has the last confirmed change, and so have both
 * members when they agree on a next list of voters.
 *
 * What is left out
 *   - Ballots (voters.pml): a change of both voters is one step.
 *   - Leases, deletions and releases without the rule; the simulator has them.
 *
 * Switches: CHANGES CRASHES WITNESS (a fault where the second voter has decided alone, and then the
 * first); and the faults, each of which Spin must find: TRUSTS_ITS_DISK ALONE_BEFORE_SAVED
 * PASSES_WHILE_AHEAD ANY_COMPARISON LIST_WHILE_AHEAD EITHER_VOTER.
 */

#ifndef CHANGES
#define CHANGES 1
#endif
#ifndef CRASHES
#define CRASHES 1
#endif
#define TURNS  2
#define SPELLS 3

byte confirmed, crashes;
byte has[2];                    /* the version on each member's disk */
bool is_sick[2];                /* Its disk accepts no writes. */
byte turn[2], disk_turn[2];
bool ahead[2], disk_ahead[2];
bool trusts[2], alone[2];
byte spell[2];
bool is_linked;
byte seen_spell[2];             /* the partner's, as last reported on this stream */
byte seen_copied[2];
byte pulled[2];                 /* 1 + the partner's version, while a comparison is under way */
byte copied[2];
bool second_was_alone;

chan reports[2] = [1] of { byte, byte, byte };   /* to each member: turn, spell, copied */

#define IS_SAVED(i) (turn[i] == disk_turn[i] && ahead[i] == disk_ahead[i])
#ifdef EITHER_VOTER
#define HAS_VOTE(i) true
#else
#define HAS_VOTE(i) (turn[i] % 2 == i)                                                 /* E71 */
#endif
#ifdef ALONE_BEFORE_SAVED
#define MAY_DECIDE(i) alone[i]
#else
#define MAY_DECIDE(i) (alone[i] && disk_ahead[i])                                      /* E72 */
#endif
#ifdef ANY_COMPARISON
#define IS_COPIED(i) (seen_copied[i] != 0)
#else
#define IS_COPIED(i) (seen_copied[i] == spell[i])                                      /* E73 */
#endif
#ifdef PASSES_WHILE_AHEAD
#define MAY_PASS(i) !ahead[i]
#else
#define MAY_PASS(i) (!ahead[i] && !disk_ahead[i])                                      /* E74 */
#endif
#ifdef TRUSTS_ITS_DISK
#define TRUSTS_AT_START(i) true
#else
#define TRUSTS_AT_START(i) disk_ahead[i]                                               /* E75 */
#endif
#ifdef LIST_WHILE_AHEAD
#define MAY_CHANGE_LIST true
#else
#define MAY_CHANGE_LIST (!ahead[0] && !ahead[1])                                       /* E76 */
#endif

inline forget_stream(i) {
  seen_spell[i] = 0; seen_copied[i] = 0; pulled[i] = 0; copied[i] = 0;
  if
  :: nempty(reports[i]) -> reports[i]?_, _, _
  :: empty(reports[i])
  fi
}

inline break_stream() {
  is_linked = false; forget_stream(0); forget_stream(1)
}

inline take_report(i) {
  reports[i]?got_turn, got_spell, seen_copied[i];
  turn[i] = (got_turn > turn[i] -> got_turn : turn[i]);
  if
  :: got_spell != seen_spell[i] -> seen_spell[i] = got_spell; pulled[i] = 0; copied[i] = 0
  :: else
  fi;
  got_turn = 0; got_spell = 0
}

inline decide_alone(i) {
  printf("member %d confirms a change alone\n", i);
  assert(has[i] == confirmed);
#ifdef WITNESS
  assert(i == 1 || !second_was_alone);
  second_was_alone = (i == 1);
#endif
  confirmed++; has[i] = confirmed
}

#define ACTS(i) \
  :: d_step { !is_sick[i] && !IS_SAVED(i); disk_turn[i] = turn[i]; disk_ahead[i] = ahead[i] } \
  :: d_step { is_sick[i] = !is_sick[i]; printf("the disk of member %d fails or recovers\n", i); \
       pulled[i] = 0; copied[i] = 0; spell[i] = spell[i] + alone[i]; alone[i] = false } \
  :: d_step { is_linked && empty(reports[1 - i]) && (is_sick[i] || IS_SAVED(i)); \
       reports[1 - i]!turn[i], spell[i], copied[i] } \
  :: d_step { nempty(reports[i]); take_report(i) } \
  :: d_step { seen_spell[i] && !is_sick[i] && !pulled[i] && !copied[i]; \
       pulled[i] = 1 + has[1 - i] } \
  :: d_step { pulled[i]; printf("member %d has compared its records\n", i); \
       has[i] = (pulled[i] - 1 > has[i] -> pulled[i] - 1 : has[i]); \
       pulled[i] = 0; copied[i] = seen_spell[i]; trusts[i] = true } \
  :: d_step { HAS_VOTE(i) && trusts[i] && !is_sick[i] && !alone[i] && spell[i] < SPELLS; \
       printf("member %d goes alone\n", i); alone[i] = true; ahead[i] = true; spell[i]++ } \
  :: d_step { MAY_DECIDE(i) && confirmed < CHANGES; decide_alone(i) } \
  :: d_step { alone[i]; alone[i] = false; spell[i]++ } \
  :: d_step { ahead[i] && !alone[i] && IS_COPIED(i); ahead[i] = false } \
  :: d_step { HAS_VOTE(i) && !alone[i] && IS_COPIED(i) && MAY_PASS(i) && turn[i] < TURNS; \
       printf("member %d passes the vote on\n", i); turn[i]++ } \
  :: d_step { crashes < CRASHES; printf("member %d crashes and starts\n", i); crashes++; \
       turn[i] = disk_turn[i]; ahead[i] = disk_ahead[i]; trusts[i] = TRUSTS_AT_START(i); \
       alone[i] = false; spell[i] = 1; break_stream() }

init {
  byte got_turn, got_spell;
  d_step { spell[0] = 1; spell[1] = 1; trusts[0] = true; trusts[1] = true }
  do
  ACTS(0)
  ACTS(1)
  :: d_step { !is_linked; is_linked = true }
  :: d_step { is_linked; printf("the stream breaks\n"); break_stream() }
  :: d_step { is_linked && !is_sick[0] && !is_sick[1] && confirmed < CHANGES;
       printf("both confirm a change\n");
       assert(has[0] == confirmed || has[1] == confirmed);
       confirmed++; has[0] = confirmed; has[1] = confirmed }
  :: d_step { is_linked && !is_sick[0] && !is_sick[1] && MAY_CHANGE_LIST;
       assert(has[0] == confirmed && has[1] == confirmed) }
  od
}
