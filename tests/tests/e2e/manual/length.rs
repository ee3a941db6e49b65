//! The pages that people read from top to bottom stay short. Rules and rare cases go to the
//! reference, which has no limit.

use std::fs;
use std::path::Path;

use kctl_tests::repository_path;

use super::list_files;

const MAX_WORDS_OF_START: usize = 3_500;
const MAX_WORDS_OF_A_TASK: usize = 650;
const MAX_WORDS_OF_TASKS_AND_EXPLANATIONS: usize = 16_000;

/// Counts as `wc -w` does, with code and markup.
fn count_words(page: &Path) -> usize {
    fs::read_to_string(page).unwrap().split_whitespace().count()
}

fn count_words_in(directory: &str) -> usize {
    let pages = list_files(directory, "md");
    pages.iter().map(|page| count_words(page)).sum()
}

#[test]
fn the_pages_for_a_first_time_user_are_short() {
    let words = count_words(&repository_path("README.md")) + count_words_in("docs/start");

    assert!(words <= MAX_WORDS_OF_START, "{words} words");
}

#[test]
fn each_task_is_short() {
    for page in list_files("docs/tasks", "md") {
        let words = count_words(&page);
        assert!(
            words <= MAX_WORDS_OF_A_TASK,
            "{}: {words} words",
            page.display()
        );
    }
}

#[test]
fn tasks_and_explanations_together_are_short() {
    let words = count_words_in("docs/tasks") + count_words_in("docs/explanations");

    assert!(
        words <= MAX_WORDS_OF_TASKS_AND_EXPLANATIONS,
        "{words} words"
    );
}
